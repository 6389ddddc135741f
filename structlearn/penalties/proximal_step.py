"""Proximal steps after an optimizer step: their step size, and which penalties support them."""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch

if TYPE_CHECKING:
    from torch import Tensor
    from torch.optim import Optimizer

    from structlearn.penalties.penalty import Penalty


def apply_proximal_step(optimizer: Optimizer, penalty: Penalty, strength: Tensor | float) -> None:
    """Take the proximal step of `strength` times a penalty, on the weights that the optimizer has just updated.

    Does not synchronize with the device.

    Raises:
        ValueError: see :func:`step_length`.
    """
    moved = {each for group in optimizer.param_groups for each in group["params"] if each.grad is not None}
    penalty.shrink(step_length(optimizer) * strength, moved)


def step_length(optimizer: Optimizer) -> float:
    """Return SGD's effective step size under a constant gradient: the learning rate over 1 - momentum.

    With this step size, a zero weight stays zero exactly if the loss's gradient is at most lambda, as the penalty
    requires. With the learning rate alone, a momentum of 0.9 would weaken the penalty tenfold.

    Raises:
        ValueError: the optimizer is not torch.optim.SGD, or its parameter groups have different step sizes.
    """
    if not isinstance(optimizer, torch.optim.SGD):
        raise ValueError(  # noqa: TRY004  it is an optimizer, which does not go with this option
            f"proximal steps are as long as the optimizer's, and those of {type(optimizer).__name__} have another "
            f"length for each parameter; use torch.optim.SGD, or proximal=False"
        )
    lengths = [group["lr"] * (1 - group["dampening"]) / (1 - group["momentum"]) for group in optimizer.param_groups]
    if any(length != lengths[0] for length in lengths[1:]):
        raise ValueError(
            f"proximal steps need one learning rate and one momentum for all parameters, and these groups make steps "
            f"of {lengths}; give the optimizer one group, or proximal=False"
        )
    return float(lengths[0])


def check_proximal(penalty: str, *, proximal: bool) -> None:
    """Raise ValueError for proximal steps with a penalty whose steps only shrink weights and make no exact zeros."""
    if proximal and penalty == "l2":
        raise ValueError(
            "proximal=True is for exact zeros, but the proximal step of the penalty l2 only divides all weights; give "
            "proximal=False, or a penalty with a kink at zero, such as l1 or group_lasso"
        )
