"""The registry that maps operator names to their channel rules."""

from collections.abc import Callable
from typing import Final

from structlearn.structure.label_tracker import LabelTracker, OperatorCall, TensorAxes

type Rule = Callable[[LabelTracker, OperatorCall], list[TensorAxes]]
"""Returns the axes of a call's results; the tracker knows those of its arguments."""

OPERATOR_RULES: Final[dict[str, Rule]] = {}
INDIRECT_OPERATORS: Final[set[str]] = set()
"""The operators that give all units that pass them the trait "indirect"."""
EXTENDED_OPERATORS: Final[set[str]] = set()
"""Likewise for "extended", which every new rule needs."""


def register_rule(*names: str, indirect: bool = False, extended: bool = False) -> Callable[[Rule], Rule]:
    """Register a function as the rule for operators. Names without a namespace, such as "mm", are ATen's."""

    def register(function: Rule) -> Rule:
        full = [name if "." in name else f"aten.{name}" for name in names]
        OPERATOR_RULES.update(dict.fromkeys(full, function))
        INDIRECT_OPERATORS.update(full if indirect else ())
        EXTENDED_OPERATORS.update(full if extended else ())
        return function

    return register
