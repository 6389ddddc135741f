"""Random directions in which each unit's part is as long as that unit's weights (filter normalization, Li 2018)."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import torch

from structlearn.inspection.unit_table import NORM_LAYERS, build_unit_table
from structlearn.torch_utils.seeding import make_generator

if TYPE_CHECKING:
    from torch import Tensor, nn

    from structlearn.landscape.named_tensors import Weights


def random_direction(network: nn.Module, seed: int = 0, number: int = 0) -> Weights:
    """Return a Gaussian direction for the weights of a network, by their names; the same on every device.

    Units are those of :mod:`structlearn.inspection.unit_table`, in each tensor apart. Biases and the parameters of
    normalizations have no entry. Weights that are exactly 0 get 0, so that a sparse network stays as sparse.

    Args:
        network: Any module; it is not changed.
        seed: Seed of the draws.
        number: Which of the seed's directions.

    Raises:
        ValueError: the network has no weights, or some that are not finite.
    """
    index = build_unit_table(network).index
    direction: Weights = {}
    for name, weight in network.named_parameters():
        layer, _, key = name.rpartition(".")
        moves = weight.is_floating_point() and weight.dim() > 1 and weight.numel() and "bias" not in key
        if moves and not isinstance(network.get_submodule(layer), NORM_LAYERS):
            if not weight.isfinite().all():
                raise ValueError(f"{name} is not finite; take a network that has not diverged")
            rng = make_generator(seed, "landscape", 0, number, len(direction))
            direction[name] = _draw_direction(weight.detach(), index[name], rng)
    if not direction:
        raise ValueError("the network has no weights with two axes or more; give one with a linear layer, say")
    return direction


def _draw_direction(weight: Tensor, index: Tensor, rng: np.random.Generator) -> Tensor:
    """Return one tensor's direction. The sums are numpy's: those of torch depend on the device and its threads."""
    values = weight.to("cpu", torch.float64).contiguous().numpy()
    drawn = rng.standard_normal(values.shape) * (values != 0)
    unit = (index - index.min()).numpy()
    within = tuple(axis for axis, size in enumerate(unit.shape) if size == 1)
    wanted, found = (np.bincount(unit.ravel(), np.square(each).sum(within).ravel()) for each in (values, drawn))
    drawn *= np.sqrt(np.divide(wanted, found, out=np.zeros_like(found), where=found > 0))[unit]
    return torch.empty_like(weight).copy_(torch.from_numpy(drawn))
