"""A heuristic that detects from a model's weights whether it is pretrained."""

import math
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from torch import Tensor, nn

NORM_MARGIN: Final = 3.0
"""An n x m matrix of independent weights with standard deviation s has a spectral norm above s (sqrt(n) + sqrt(m) + t)
with a probability of at most exp(-t^2 / 2). This is t; at this margin the real probability is far below the bound.
"""
POWER_ITERATIONS: Final = 20
"""Steps of the power iteration. A direction 1.2 times stronger than all others is found to within a thousandth."""


def looks_pretrained(model: "nn.Module", own_batches: int = 0) -> bool:
    """Return whether a model appears to have been trained.

    Training leaves directions in which a layer's weights are stronger than independent draws can be. After five epochs
    on the digits every model has at least one such layer; with torch's default initialization it has none.
    A BatchNorm shows it by having seen more than `own_batches`.
    """
    from torch.nn import Parameter

    for module in model.modules():
        if int(getattr(module, "num_batches_tracked", None) or 0) > own_batches:
            return True
        weight = getattr(module, "weight", None)
        if isinstance(weight, Parameter) and weight.dim() > 1 and has_learned_structure(weight):
            return True
    return False


def has_learned_structure(weight: "Tensor") -> bool:
    """Return whether a weight matrix or kernel has a stronger direction than independent draws can have."""
    from structlearn.torch_utils.shards import full_tensor

    matrix = full_tensor(weight).detach().flatten(1).float()
    limit = sum(math.sqrt(side) for side in matrix.shape) + NORM_MARGIN
    return matrix.numel() > 1 and _spectral_norm(matrix) > limit * float(matrix.std())


def _spectral_norm(matrix: "Tensor") -> float:
    """Estimate the spectral norm from below, by power iteration; the exact value can take minutes."""
    import torch

    generator = torch.Generator().manual_seed(0)
    vector = torch.randn(matrix.shape[1], generator=generator, device="cpu").to(matrix)
    for _ in range(POWER_ITERATIONS):
        vector = matrix.T @ (matrix @ (vector / vector.norm()))
    return math.sqrt(float(vector.norm()))
