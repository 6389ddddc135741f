"""The signs by which a layer shows that it was trained. `trained_layers.py` judges the layers that have none."""

import math
from typing import Final

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from structlearn.torch_utils.shards import full_tensor

MAX_UNTRAINED_BATCHES: Final = 100
"""A new BatchNorm may have seen this many batches: in checks of shapes, or accumulated for the first step."""
NORM_MARGIN: Final = 3.0
"""An n x m matrix of independent weights with standard deviation s has a spectral norm above s (sqrt(n) + sqrt(m) + t)
with a probability of at most exp(-t^2 / 2). This is t; at this margin the real probability is far below the bound.
"""
POWER_ITERATIONS: Final = 20
"""Steps of the power iteration. A direction 1.2 times stronger than all others is found to within a thousandth."""


def looks_pretrained(model: nn.Module, own_batches: int = MAX_UNTRAINED_BATCHES) -> bool:
    """Return whether any layer of a model is trained.

    Training leaves directions in which a layer's weights are stronger than independent draws can be. After five epochs
    on the digits every model has at least one such layer; with torch's default initialization it has none.
    A BatchNorm shows it by a bias that has moved, or by having seen more than `own_batches`.
    """
    return any(sign_of_training(name, module, own_batches) for name, module in model.named_modules())


@torch.no_grad()
def sign_of_training(name: str, layer: nn.Module, own_batches: int = MAX_UNTRAINED_BATCHES) -> str:
    """Return what shows that a module's own weights are trained; empty if nothing does.

    Only matrices that are called weights count: others, such as sinusoidal positions, are often built with structure.
    """
    parameters = readable_parameters(layer)
    counter = getattr(layer, "num_batches_tracked", None)
    if isinstance(counter, Tensor) and not counter.is_meta:
        batches = int(counter)
        if batches > own_batches or (batches and "bias" in parameters and not is_constant(parameters["bias"])):
            return f"it has been trained on {batches:,} batches"
    for key, parameter in parameters.items():
        if ("weight" in key or ".weight" in name) and is_trained_matrix(parameter):
            return "its weights have learned structure"
    return ""


def readable_parameters(layer: nn.Module) -> dict[str, Tensor]:
    """Return those of a module's own parameters that have floating-point values, by name."""
    return {
        name: parameter
        for name, parameter in layer.named_parameters(recurse=False)
        if not is_lazy(parameter) and not parameter.is_meta and parameter.is_floating_point() and parameter.numel()
    }


def is_trained_matrix(weight: Tensor) -> bool:
    """Return whether a tensor is a matrix or kernel with structure that neither a constant nor random draws have."""
    if sum(length > 1 for length in weight.shape) < 2:
        return False
    matrix = full_tensor(weight).detach().squeeze().float()
    # The mean of an initializer such as uniform_(0, 1) is a strong direction too.
    return not is_constant(matrix) and has_learned_structure(matrix - matrix.mean())


def is_constant(tensor: Tensor) -> bool:
    """Return whether all entries are equal."""
    values = full_tensor(tensor)
    return bool(values.min() == values.max())


def has_learned_structure(weight: Tensor) -> bool:
    """Return whether a weight matrix or kernel has a stronger direction than independent draws can have."""
    matrix = full_tensor(weight).detach().flatten(1).float()
    limit = sum(math.sqrt(side) for side in matrix.shape) + NORM_MARGIN
    return matrix.numel() > 1 and _spectral_norm(matrix) > limit * float(matrix.std())


def _spectral_norm(matrix: Tensor) -> float:
    """Estimate the spectral norm from below, by power iteration; the exact value can take minutes."""
    generator = torch.Generator().manual_seed(0)
    vector = torch.randn(matrix.shape[1], generator=generator, device="cpu").to(matrix)
    for _ in range(POWER_ITERATIONS):
        vector = matrix.T @ (matrix @ (vector / vector.norm()))
    return math.sqrt(float(vector.norm()))
