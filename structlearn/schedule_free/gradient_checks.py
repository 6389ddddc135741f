"""In which steps `auto` measures the gradient, and the norm by which it recognizes a divergence."""

from typing import Final

import torch
from torch import Tensor, nn

from structlearn.torch_utils.averaging_rules import real_view
from structlearn.torch_utils.reductions import has_batched_norm, sum_magnitudes
from structlearn.torch_utils.shards import full_tensor

PROBE_STEPS: Final = 200
"""The first steps, in which gradients are measured more often. They are ordinary training steps."""
PROBE_EVERY: Final = 4
"""Steps between two measurements of the gradient, at the start."""
CHECK_EVERY: Final = 16
"""Steps between two measurements after that."""


def measurement_interval(step: int) -> int:
    """Return the number of steps between two measurements of the gradient, around this step."""
    return PROBE_EVERY if step <= PROBE_STEPS else CHECK_EVERY


def is_measured(step: int) -> bool:
    """Return whether the gradient of a step is measured."""
    return step % measurement_interval(step) == 0


@torch.no_grad()
def gradient_norm(gradients: list[Tensor], device: torch.device) -> Tensor:
    """Return the 1-norm of all gradients together. Ordinary gradients on a GPU take only a few kernels."""
    if has_batched_norm(gradients):
        return nn.utils.get_total_norm(gradients, 1).to(device)
    norms = [torch.zeros((), device=device)]
    for gradient in map(full_tensor, gradients):
        values = gradient.coalesce().values() if gradient.is_sparse else gradient
        norms.append(sum_magnitudes(real_view(values)).float().to(device))
    return torch.stack(norms).sum()
