"""Loss scaling for ``compute.precision: float16``, and the optimizer step that it may skip."""

import math
from collections.abc import Callable
from typing import Any, Final

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.task.loss_buffer import NO_LOSS

MIN_SCALE: Final = 2.0**-24
"""Gradients that overflow even at this scale, float16's smallest number, are not finite at any."""


class GradientScaler:
    """Scales the loss, unscales the gradients, and steps unless they have overflowed. Without float16 it only steps.

    Synchronous ranks average their scaled gradients, so all see the same overflows and keep the same scale.

    Each step waits for the device once, to learn whether it has overflowed. Rejected: letting a fused optimizer skip
    the step on the device. Its hooks would still run: weight averages would count the step, and proximal steps would be
    taken with the clipping factor of an infinite gradient.

    Args:
        optimizer: the run's optimizer.
        device: where the parameters are.
        enabled: whether the run computes in float16.

    Raises:
        ConfigError: it does, and the trained parameters themselves have that format.
    """

    def __init__(self, optimizer: Optimizer, device: torch.device, *, enabled: bool) -> None:
        self._optimizer, self._device, self.enabled = optimizer, device, enabled
        self.reset()
        self.overflowed = False
        """Whether the gradients of the latest step were not finite."""
        trained = (each for group in optimizer.param_groups for each in group["params"])
        if enabled and (dtypes := {each.dtype for each in trained} - {torch.float32, torch.float64}):
            raise ConfigError(
                f"compute.precision: float16 needs trained weights in float32, but the model has some in "
                f"{dtypes.pop()}; convert them with model.float(), or take another precision"
            )

    def reset(self) -> None:
        """Return to the initial scale."""
        self._scaler = GradScaler(self._device.type, enabled=self.enabled)
        self._scale = self._scaler.get_scale()
        self._last_loss_finite = True

    @property
    def factor(self) -> float:
        """The current scale of the loss; 1 without float16."""
        return self._scale

    @property
    def exhausted(self) -> bool:
        """Whether the gradients have overflowed at every scale."""
        return self._scale < MIN_SCALE

    def scale(self, loss: Tensor) -> Tensor:
        """Return the loss to call ``backward`` on."""
        return self._scaler.scale(loss) if self.enabled else loss

    def unscale(self) -> None:
        """Give the complete gradients of a step their true size, and adapt the scale."""
        if self.enabled:
            self._scaler.unscale_(self._optimizer)
            self._scaler.update()
            before, self._scale = self._scale, self._scaler.get_scale()
            self.overflowed = self._scale < before or not before

    def step(self, loss: Tensor, update: Callable[[], object] | None = None) -> Tensor:
        """Update the weights unless the gradients have overflowed, and clear these. Return the loss to record.

        The loss of a single batch whose forward pass has overflowed is left out. A second one in a row ends the run as
        diverged, since no scale helps against it; so do gradients that overflow at every scale.

        Args:
            loss: the loss of the step.
            update: called in place of the optimizer's `step`.
        """
        if self.overflowed:
            forgiven, self._last_loss_finite = self._last_loss_finite, bool(loss.isfinite())
            if self.exhausted:
                loss = torch.full_like(loss, math.nan)
            elif forgiven and not self._last_loss_finite:
                loss = torch.tensor(NO_LOSS)
        else:
            update = update or self._optimizer.step
            update()  # the methods act right before and after it: see structlearn.training
            self._last_loss_finite = True
        self._clear_gradients()
        return loss

    def _clear_gradients(self) -> None:
        """Do what ``zero_grad`` does. torch's own version spends 1 % of a LeNet's step on profiler and compiler."""
        optimizer = self._optimizer
        if getattr(optimizer.zero_grad, "__func__", None) is not Optimizer.zero_grad:
            optimizer.zero_grad(set_to_none=True)
            return
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                parameter.grad = None

    def state_dict(self) -> dict[str, Any]:
        """Return the scale and the steps until it grows; nothing without float16."""
        return {"torch": self._scaler.state_dict(), "last_loss_finite": self._last_loss_finite} if self.enabled else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore what :meth:`state_dict` returned, unless the run's precision has changed since."""
        if self.enabled and state:
            self._scaler.load_state_dict(state["torch"])
            self._scale, self._last_loss_finite = self._scaler.get_scale(), state["last_loss_finite"]
