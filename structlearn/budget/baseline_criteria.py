"""The built-in criteria that studies of pruning compare with.

Each only ranks the units within a group, so each group's scores add up to 1. Raw norms grow with the number of a unit's
inputs, and would let `budget` remove almost all of a CNN's first layer.
"""

import zlib
from collections.abc import Callable
from typing import Final

import torch
from torch import Tensor

from structlearn.torch_utils.seeding import make_generator


def norm(weights: Tensor) -> Tensor:
    """Score each unit by the L1 norm of its incoming weights, [units, n]."""
    return _shares(weights.float().abs().sum(1))


def random(name: str, weights: Tensor) -> Tensor:
    """Score each unit at random, from torch's seed and the group's name and width.

    Only rank 0 scores units. A draw from the global generator would make the ranks' later numbers differ.
    """
    generator = make_generator(torch.initial_seed(), "pruning", zlib.crc32(name.encode()), len(weights))
    return _shares(torch.from_numpy(generator.random(len(weights))))


def _shares(scores: Tensor) -> Tensor:
    return torch.nn.functional.normalize(scores, p=1, dim=0)


CRITERIA: Final[dict[str, Callable[..., Tensor]]] = {"norm": norm, "random": random}
