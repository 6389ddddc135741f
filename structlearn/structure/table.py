"""The registry that maps operator names to their channel rules."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

    from structlearn.structure.tracker import Axes, Call, Tracker

    Rule = Callable[[Tracker, Call], list[Axes]]
    """Returns the axes of a call's results; the tracker knows those of its arguments."""

RULES: Final[dict[str, Rule]] = {}


def handles(*names: str) -> Callable[[Rule], Rule]:
    """Register a function as the rule for operators. Names without a namespace, such as "mm", are ATen's."""

    def register(function: Rule) -> Rule:
        full = [name if "." in name else f"aten.{name}" for name in names]
        RULES.update(dict.fromkeys(full, function))
        return function

    return register
