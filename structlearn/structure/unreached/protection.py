"""Sets and blocks that could be cut for the example, but that other uses of the model depend on."""

from collections.abc import Collection, Iterable, Sequence
from enum import IntEnum
from typing import Final, NamedTuple

MAX_LISTED: Final = 4
"""The names that a message lists."""


class Evidence(IntEnum):
    """How sure it is that a cut breaks something, from the weakest reason to the strongest."""

    POSSIBLE = 0
    """Another set is likelier, or only code outside the model can depend on it: no method names the layer."""
    LIKELY = 1
    """The model's code names an unreached layer, and this set fits it best."""
    KNOWN = 2
    """A call with other arguments has failed after a trial cut, or a method takes the units as its input."""
    DECLARED = 3
    """A call that the user has given needs the units. They stay whole, whatever the budget."""


class Protection(NamedTuple):
    """Something that the example did not reach, and what must stay whole for it."""

    user: str
    """The name of a layer, or a call."""
    names: tuple[str, ...]
    """The sets and blocks, in the order of the forward pass."""
    evidence: Evidence


def by_priority(protections: Iterable[Protection]) -> dict[str, Evidence]:
    """Return the sets and blocks with their strongest evidence, that first. Most heads read a late layer."""
    found: dict[str, Evidence] = {}
    for protection in sorted(protections, key=lambda protection: -protection.evidence):
        for name in reversed(protection.names):
            found.setdefault(name, protection.evidence)
    return found


def initially_protected(protections: Iterable[Protection], sets: Collection[str]) -> frozenset[str]:
    """Return the sets and blocks to leave whole. A mere possibility does not prevent all pruning."""
    evidence = by_priority(protections)
    if evidence.keys() >= set(sets):
        return frozenset(name for name in evidence if evidence[name] > Evidence.POSSIBLE)
    return frozenset(evidence)


def protection_warning(protections: Sequence[Protection], protected: Collection[str], sets: Collection[str]) -> str:
    """Return what the user must know about what the example did not reach; nothing if all is known to work.

    Args:
        protections: What the example did not reach.
        protected: The sets and blocks that stay whole.
        sets: All sets.
    """
    remedy = "delete layers that are never used; to prune the others too, make the forward pass of the example use them"
    broken = [protection for protection in protections if not set(protection.names) <= set(protected)]
    if broken:
        cut = [name for protection in broken for name in protection.names if name not in protected]
        return (
            f"the example does not reach {listed(protection.user for protection in broken)}, which may fail after a "
            f"cut of {listed(cut)}. These are pruned all the same, because too little else can be. If you need what "
            f"was not reached, ask for a larger model, or make the forward pass of the example use it"
        )
    is_all_whole = set(sets) <= set(protected)
    unsure = [protection for protection in protections if protection.evidence < Evidence.KNOWN or is_all_whole]
    if not unsure:
        return ""
    whole = listed(name for protection in unsure for name in protection.names)
    result = "nothing is pruned" if is_all_whole else f"the units of {whole} stay whole"
    return f"the example does not reach {listed(protection.user for protection in unsure)}, so {result}; {remedy}"


def search_note(calls: Sequence[str], protected: Collection[str]) -> str:
    """Return a further line of a message about the calls that were invented; nothing if there were none."""
    if not calls:
        return ""
    result = f"the units of {listed(sorted(protected))} stay whole" if protected else "no units stay whole for them"
    return (
        f"\n  to find other uses, {listed(calls)} ran on copies of the model: {result}. In your own loop, "
        f"budget(examples=[...]) replaces this search"
    )


def listed(names: Iterable[str]) -> str:
    """Return the first of some names, for a message."""
    distinct = list(dict.fromkeys(names))
    text = ", ".join(distinct[:MAX_LISTED])
    if len(distinct) > MAX_LISTED:
        text += f" and {len(distinct) - MAX_LISTED} more"
    return text
