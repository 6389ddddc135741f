"""A reason to doubt a comparison, as data."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from enum import IntEnum, auto
from typing import Final

import pandas as pd

from structlearn.analysis.what_ran import list_names

FINAL_SCORE: Final = "any final score"
SCORE_WITHOUT_SIZE: Final = "any final score that is shown without the model's size"
PACE: Final = "any cost to a score"
"""These three stand beside the names of single scores and costs in `Doubt.measures`."""
_MAX_VALUES: Final = 4  # that a sentence lists


class Kind(IntEnum):
    """The kinds of doubt, in the order in which a caption takes them."""

    TASKS = auto()
    SCORES = auto()
    WORK = auto()
    FIRST_TRAINING = auto()
    TEACHER = auto()
    PASSES = auto()
    RANKS = auto()
    DEVICES = auto()
    COUNTING = auto()
    TUNING = auto()
    EDGE = auto()
    UNFINISHED_SEARCH = auto()
    ESTIMATE = auto()
    COMPUTE = auto()


@dataclass(frozen=True)
class Doubt:
    """A reason why a row may seem better than it is.

    Attributes:
        kind: What it is about.
        text: The sentence for the appendix and the terminal, without its column. It is empty for a fact about a
            search, which `tuning_notes.py` states once for all columns.
        clause: What a caption says, in lowercase and without a full stop. If it favors some rows, it may have the
            fields `{leaders}`, `{others}`, and `{factor}` for a word such as "twice".
        column: The label of the column in which it holds; empty for all.
        favored: The rows that it favors, each with its amount. If there are none, it may favor any row.
        harmed: The rows that it harms, each with its amount.
        measures: The scores and costs in which it favors them.
        least_ratio: It favors a row over another if their amounts have at least this ratio.
        is_expected: Whether the author needs no note unless it favors a leader, as with models of different sizes.
    """

    kind: Kind
    text: str
    clause: str
    column: str = ""
    favored: Mapping[str, float] = field(default_factory=dict)
    harmed: Mapping[str, float] = field(default_factory=dict)
    measures: Collection[str] = (FINAL_SCORE, PACE)
    least_ratio: float = 1
    is_expected: bool = False

    def favors(self, leader: str, other: str) -> bool:
        """Return whether it favors one row over another."""
        is_between = leader != other and leader in self.favored and other in self.harmed
        return is_between and self.favored[leader] >= self.least_ratio * self.harmed[other]


def doubt_for(
    kind: Kind, text: str, clause: str, favored: Collection[str], harmed: Collection[str], measures: Collection[str]
) -> list[Doubt]:
    """Return a doubt that favors some rows over others; none without rows on both sides."""
    if not favored or not harmed:
        return []
    return [Doubt(kind, text, clause, "", dict.fromkeys(favored, 1), dict.fromkeys(harmed, 1), measures)]


def favor_larger(doubt: Doubt, amounts: "pd.Series[float]", others: "pd.Series[float] | None" = None) -> list[Doubt]:
    """Return a doubt with the rows whose amounts differ by its ratio, and with a list of these; else nothing.

    `others` is what counts for a row that is behind, if that is not its amount. A row with NaN is not compared.
    """
    others = amounts if others is None else others
    others = others[others > 0]
    favored = amounts[amounts >= doubt.least_ratio * others.min()]
    harmed = others[doubt.least_ratio * others <= amounts.max()]
    if favored.empty:
        return []
    text = f"{doubt.text}: {_list_amounts(amounts.dropna())}."
    ahead, behind = ({str(row): amount for row, amount in rows.items()} for rows in (favored, harmed))
    return [replace(doubt, text=text, favored=ahead, harmed=behind)]


def _list_amounts(amounts: "pd.Series[float]") -> str:
    """List the amount of each row, or else the least and the most."""
    rows = {amount: found.index.tolist() for amount, found in amounts.groupby(amounts.round())}
    if len(rows) > _MAX_VALUES:
        return f"from {amounts.min():,.0f} to {amounts.max():,.0f}"
    return ", ".join(f"{amount:,.0f} ({list_names(names)})" for amount, names in rows.items())
