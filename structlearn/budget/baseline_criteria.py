"""The built-in criteria that studies of pruning compare with.

Each only ranks the units within a group, so each group's scores add up to 1. Raw norms grow with the number of a unit's
inputs, and would let `budget` remove almost all of a CNN's first layer.
"""

from typing import Final

import torch
from torch import Tensor


def norm(weights: Tensor) -> Tensor:
    """Score each unit by the L1 norm of its incoming weights, [units, n]."""
    return _shares(weights.float().abs().sum(1))


def random(weights: Tensor) -> Tensor:
    """Score each unit at random."""
    return _shares(torch.rand(len(weights), device="cpu"))


def _shares(scores: Tensor) -> Tensor:
    return torch.nn.functional.normalize(scores, p=1, dim=0)


CRITERIA: Final = {"norm": norm, "random": random}
