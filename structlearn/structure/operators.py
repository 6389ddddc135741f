"""Find the rule for an operator. A rule says which axes of the results correspond to which axes of the arguments.

Rules are written for ATen operators, which all of torch's layers and functions decompose into, so few are needed. The
arguments of an operator without a rule are never pruned.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch

from structlearn.structure import layers, shapes
from structlearn.structure.plain import pointwise, unknown
from structlearn.structure.table import RULES

if TYPE_CHECKING:
    from structlearn.structure.table import Rule

__all__ = ["layers", "rule_of", "shapes"]


def rule_of(op: Any) -> Rule:
    """Return an operator's registered rule, else `pointwise_rule` if torch tags it so, else `unknown_op_rule`."""
    own = RULES.get(str(op.overloadpacket))
    return own or (pointwise if torch.Tag.pointwise in op.tags else unknown)
