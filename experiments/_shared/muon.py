"""Muon (Jordan et al. 2024) in float32. torch's takes no convolutions, and its bfloat16 is very slow on most CPUs."""

import math
from collections import defaultdict
from collections.abc import Iterable
from typing import Any, Final

import torch
from torch import Tensor

MOMENTUM: Final = 0.95
ITERATIONS: Final = 5


def _factor(gram: Tensor) -> Tensor:
    polynomial = torch.baddbmm(gram, gram, gram, beta=-4.775, alpha=2.0315)
    polynomial.diagonal(dim1=1, dim2=2).add_(3.4445)
    return polynomial


def orthogonalize(matrices: Tensor) -> Tensor:
    """Bring the singular values of (count, rows, columns) near 1, by Newton-Schulz iterations."""
    if matrices.shape[1] > matrices.shape[2]:
        return orthogonalize(matrices.mT).mT
    matrices = matrices / matrices.norm(dim=(1, 2), keepdim=True).clamp(min=1e-20)
    if matrices.shape[2] < 2 * matrices.shape[1]:
        for _ in range(ITERATIONS):
            matrices = _factor(matrices @ matrices.mT) @ matrices
        return matrices
    # The same iterations on the smaller Gram matrix.
    gram = matrices @ matrices.mT
    product = factor = _factor(gram)
    for _ in range(ITERATIONS - 1):
        gram = factor @ gram @ factor
        factor = _factor(gram)
        product = factor @ product
    return product @ matrices


class Muon(torch.optim.Optimizer):
    """Orthogonalized Nesterov momentum, scaled so that Adam's rate and weight decay carry over.

    Args:
        params: Matrices, or filters, which are flattened.
        lr: The learning rate.
        weight_decay: As in Adam.
        decoupled: Whether the decay shrinks the weights directly, or is added to the gradient.
    """

    def __init__(self, params: Iterable[Any], lr: float, weight_decay: float, *, decoupled: bool) -> None:
        super().__init__(params, {"lr": lr, "weight_decay": weight_decay, "decoupled": decoupled})

    @torch.no_grad()
    def step(self) -> None:  # type: ignore[override]
        """Update the weights, those of one shape in one batch."""
        for group in self.param_groups:
            by_shape = defaultdict(list)
            for weight in group["params"]:
                if weight.grad is not None:  # an expert that no token has chosen has none
                    by_shape[weight.shape].append(weight)
            for weights in by_shape.values():
                directions = orthogonalize(torch.stack([self._update_momentum(weight, group) for weight in weights]))
                length = group["lr"] * 0.2 * math.sqrt(max(directions.shape[1:]))
                for weight, direction in zip(weights, directions, strict=True):
                    if group["decoupled"]:
                        weight.mul_(1 - group["lr"] * group["weight_decay"])
                    weight.sub_(direction.reshape(weight.shape), alpha=length)

    def _update_momentum(self, weight: Tensor, group: dict[str, Any]) -> Tensor:
        """Return Nesterov's direction, as a matrix."""
        gradient, state = weight.grad, self.state[weight]
        assert gradient is not None
        if not group["decoupled"]:
            gradient = gradient.add(weight, alpha=group["weight_decay"])
        if not state:
            state["momentum"] = torch.zeros_like(weight)
        state["momentum"].lerp_(gradient, 1 - MOMENTUM)
        return gradient.lerp(state["momentum"], MOMENTUM).flatten(1)
