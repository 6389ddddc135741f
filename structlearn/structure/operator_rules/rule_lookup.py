"""Find the rule for an operator. A rule says which axes of the results correspond to which axes of the arguments.

Rules are written for ATen operators, which all of torch's layers and functions decompose into, so few are needed. The
arguments of an operator without a rule are never pruned.
"""

from typing import Any

import torch

from structlearn.structure.operator_rules import index_ops, layer_ops, norm_ops, shape_ops  # they register rules
from structlearn.structure.operator_rules.pointwise_ops import pointwise_rule, unknown_op_rule
from structlearn.structure.operator_rules.rule_registry import OPERATOR_RULES, Rule

__all__ = ["index_ops", "layer_ops", "norm_ops", "rule_of", "shape_ops"]


def rule_of(op: Any) -> Rule:
    """Return an operator's registered rule, else `pointwise_rule` if torch tags it so, else `unknown_op_rule`."""
    registered = OPERATOR_RULES.get(str(op.overloadpacket))
    return registered or (pointwise_rule if torch.Tag.pointwise in op.tags else unknown_op_rule)
