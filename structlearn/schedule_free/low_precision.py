"""Steps of `auto` for weights in bfloat16 or float16.

Late in a run, a step moves the average by far less than the spacing of 16-bit numbers. So the step is computed in
float32, and what the rounding drops is kept as a *residual* for the next one, as in Kahan's summation. The squared
gradients are stored in float32, because they underflow in float16.

Rejected: a copy of the weights in float32, which would miss every change that a script, a cut or another rank makes.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import torch
from torch import Tensor

RESIDUAL: Final = "residual"
"""Key of a parameter's state: the exact training weights minus the parameter."""


def has_low_precision(tensor: Tensor) -> bool:
    """Return whether a tensor holds 16-bit floating-point numbers."""
    return tensor.dtype in {torch.bfloat16, torch.float16}


def as_float32(tensors: list[Tensor]) -> list[Tensor]:
    """Return copies in float32."""
    copies = [torch.empty_like(tensor, dtype=torch.float32) for tensor in tensors]
    torch.foreach.copy_(copies, tensors)
    return copies


@contextmanager
def in_float32(
    weights: list[Tensor], leads: list[Tensor], residuals: list[Tensor]
) -> Iterator[tuple[list[Tensor], list[Tensor]]]:
    """Yield the exact weights and the leads, and store their new values. Without residuals, yield the tensors."""
    if not residuals:
        yield weights, leads
        return
    exact_weights, exact_leads = as_float32(weights), as_float32(leads)
    torch.foreach.add_(exact_weights, as_float32(residuals))
    yield exact_weights, exact_leads
    # The average is the weights minus the lead. It stays exact if the weights take on the lead's rounding error.
    torch.foreach.sub_(exact_weights, exact_leads)
    torch.foreach.copy_(leads, exact_leads)
    torch.foreach.add_(exact_weights, as_float32(leads))
    torch.foreach.copy_(weights, exact_weights)
    torch.foreach.sub_(exact_weights, as_float32(weights))
    torch.foreach.copy_(residuals, exact_weights)
