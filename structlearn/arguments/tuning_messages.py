"""Sentences on a study's tuning that both `status` and the analysis use."""

from dataclasses import dataclass, field
from typing import Annotated, Literal

EdgeKind = Literal[
    "limit", "chance", "only_draw", "list", "cancelled", "draws", "range", "near_range", "bound", "reach", "fraction",
    "invalid", "refused", "value",
]  # fmt: skip


@dataclass(frozen=True)
class Edge:
    """A reason why better values than a winner's may exist. Each field has its key in ``tuning.json``.

    Attributes:
        kind: for a whole climb, `limit` (it has used all its trials) or `chance` (none has learned). For a listed
            value, `list` or `cancelled`. For a drawn one, `only_draw`, `draws`, `range` or `near_range`. For one of a
            climb, `bound`, `reach`, `fraction`, `invalid` or `refused`. `value` stands for any of these if only the
            `text` is known.
        name: the dotted key of the winner's value; empty for a whole climb.
        value: that value, if it is a number.
        is_low: whether the edge is on the side of the smaller values.
        numbers: the values that lie beyond the edge, or the ends of a wider range. For `limit`: the limit, how many
            listed settings have reached it, and how many there are.
        text: the sentence, if it does not follow from the other fields.
        error: for `refused`, the error of the trial beyond the edge.
    """

    kind: Annotated[EdgeKind, "kind"]
    name: Annotated[str, "name"] = ""
    value: Annotated[float, "value"] = 0
    is_low: Annotated[bool, "is_low"] = False
    numbers: Annotated[list[float], "numbers"] = field(default_factory=list)
    text: Annotated[str, "text"] = ""
    error: Annotated[str, "error"] = ""

    def describe(self) -> str:
        """Return the sentence, with what to do."""
        if self.text:
            return self.text
        if self.kind == "limit":
            limit, reached, listed = self.numbers
            which = f" for {reached} of {listed} listed settings" if listed > 1 else ""
            return (
                f"the search ended at its limit of {limit} trials{which}, so better values may exist; "
                f"give the best values as its start, or a larger factor"
            )
        if self.kind == "chance":
            return "no trial did better than chance; check the other settings, or give another start"
        if self.kind == "only_draw":
            return f"{self.name} is at the edge, as the only draw of its option; give more sweep.tuning.trials"
        option, further, furthest = ("min", "smaller", "smallest") if self.is_low else ("max", "larger", "largest")
        numbers, tried = [f"{number:g}" for number in self.numbers], f"as the {furthest} value that was tried"
        listed_numbers = ", ".join(numbers)
        error = f" ({self.error})" if self.error else ""
        reasons = {
            "list": f"{tried}; add {' and '.join(numbers)}",
            "cancelled": f"{tried}; the trial of {listed_numbers} was cancelled",
            "draws": f"{tried}; add draws toward {listed_numbers} with more sweep.tuning.trials",
            "range": f"{tried}; widen its range to [{listed_numbers}]",
            "near_range": f"among the {furthest} draws; widen its range to [{listed_numbers}]",
            "bound": f"as its {option}; allow {further} values to search further",
            "reach": f"as far as the search can go; give a {further} start to search further",
            "fraction": f"as far as the search can go; {describe_fraction_scale(self.name)}",
            "invalid": f"as the next {further} value, {listed_numbers}, is invalid or excluded",
            "refused": f"as the trial of {listed_numbers} fails{error}; once that is fixed, retry --failed tries again",
        }
        return f"{self.name}={self.value:g} is at the edge, {reasons[self.kind]}"


@dataclass(frozen=True)
class FlatRange:
    """Values of a key whose trials all tie with its best one. Each field has its key in ``tuning.json``.

    Attributes:
        name: the dotted key.
        side: `below` if the range begins at the smallest value that was tried with the other keys' best values,
            `above` if it ends at the largest, and `both` if it has them all.
        low: the range's smallest value.
        high: its largest value.
    """

    name: Annotated[str, "name"]
    side: Annotated[str, "side"]
    low: Annotated[float, "low"]
    high: Annotated[float, "high"]

    def covers(self, edge: Edge) -> bool:
        """Return whether the key has no effect on the side of an edge."""
        return edge.name == self.name and self.side in {"both", "below" if edge.is_low else "above"}

    def describe(self) -> str:
        """Return the sentence."""
        if self.side == "below":
            return f"{self.name} has no effect below {self.high:g} (tried down to {self.low:g})"
        if self.side == "above":
            return f"{self.name} has no effect above {self.low:g} (tried up to {self.high:g})"
        return f"{self.name} has no effect from {self.low:g} to {self.high:g}"


def describe_fraction_scale(key: str) -> str:
    """Return what a climb assumes of a key that stays below 1, and how to change that."""
    return (
        f"{key} stays below 1 and climbs in its distance from 1, as a momentum does; "
        f"to multiply the value itself, give a max above 1"
    )


def advise_on_diverged_seeds(*, is_tuned: bool) -> str:
    """Return what follows a count of final seeds that diverged, with a winner or else with inherited values."""
    if not is_tuned:
        return "diverged with these values; let this variant tune them itself"
    return (
        "diverged with the winner; give the key a max below its value or take that value out of its list, "
        "or try each value with more sweep.tuning.seeds and for longer"
    )
