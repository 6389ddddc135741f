"""Optimizer helpers for sparse training: whether an optimizer can revive a pruned weight, and resetting its state."""

from __future__ import annotations

from typing import Final

from torch import Tensor, optim

from structlearn.alrao import PerUnit

_ELEMENTWISE_OPTIMIZERS: Final = (optim.SGD, optim.Adam, optim.AdamW, optim.Adagrad, optim.RMSprop)


def keeps_zeros(optimizer: optim.Optimizer) -> bool:
    """Return whether a zero weight stays zero as long as its gradients are, with any momentum and weight decay."""
    return type(optimizer) in _ELEMENTWISE_OPTIMIZERS or isinstance(optimizer, PerUnit)


def reset_optimizer_state(optimizer: optim.Optimizer) -> None:
    """Reset an optimizer's state. Known optimizers are reset in place, since messages refer to their tensors."""
    if not keeps_zeros(optimizer):
        optimizer.state.clear()
        return
    for group in optimizer.param_groups:
        for state in (optimizer.state.get(each, {}) for each in group["params"]):
            if group.get("dampening"):  # SGD does not dampen its first gradient
                state.clear()
            for name, value in state.items():
                if isinstance(value, Tensor):
                    value.fill_(group["initial_accumulator_value"] if name == "sum" else 0)
    if isinstance(optimizer, PerUnit):
        optimizer.restart()
