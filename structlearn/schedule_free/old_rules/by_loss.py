"""Rule 1: Adam's direction, at a rate from the first losses and gradients. `probe.py` has the formula."""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from structlearn.arguments.auto_declarations import Declarations
from structlearn.interfaces.process_group import Collectives
from structlearn.schedule_free.old_rules.probe import rate_from_loss
from structlearn.schedule_free.old_rules.whole_model import WholeModelRule
from structlearn.schedule_free.optimizer import ScheduleFreeAdamW
from structlearn.schedule_free.rate_probe import MAX_RATE, NEW_LAYER_FACTOR
from structlearn.schedule_free.rules.base import PROBE_EVERY, is_measured
from structlearn.schedule_free.step_control import StepControl


class LossRule(WholeModelRule):
    """The rule of trainings that began with it, and of a plain :class:`ScheduleFreeAdamW`."""

    number = 1
    max_rise = 1.2

    def __init__(self, model: nn.Module, declared: Declarations) -> None:
        super().__init__(model, declared)
        self._losses = torch.zeros(2, device=self.device)
        """Sum and number of the first losses."""

    def bind(self, optimizer: ScheduleFreeAdamW, control: StepControl | None) -> None:
        """Receive the optimizer. This rule counts no rows."""
        super().bind(optimizer, control)
        if control is not None:
            control.row_counter.remove()

    def rates(self, step: int) -> tuple[float, dict[Tensor, float]]:
        """Return the rate, and the factor of a pretrained model's new layers."""
        rate = rate_from_loss(self.probe, step)
        return rate, dict.fromkeys(self._new_parameters(), min(NEW_LAYER_FACTOR, MAX_RATE / rate))

    def observe_loss(self, loss: Tensor, step: int) -> None:
        """Add a loss of the first steps to the initial loss."""
        if step <= PROBE_EVERY:
            value = loss.detach().float().mean().to(self._losses.device)
            counted = torch.stack([value, torch.ones_like(value)])
            self._losses += counted.where(value.abs() < torch.finfo(torch.float32).max, 0)

    def measure(self, step: int, ranks: Collectives) -> list[Tensor]:
        """Return the norm of a measured step's gradient."""
        return [self.gradient_norm()] if is_measured(step) else []

    def complete(self, measured: Tensor, step: int, ranks: Collectives) -> Tensor:
        """Add the first losses of all ranks to the first measurement."""
        losses = ranks.all_reduce(self._losses) if step == PROBE_EVERY else torch.zeros_like(self._losses)
        return torch.cat([measured, losses])

    def read(self, measured: Sequence[float]) -> float:
        """Keep the initial loss, and return the norm."""
        norm, loss_sum, count = measured
        if loss_sum > 0 and not self.probe.keeps_loss:
            self.probe.loss = loss_sum / count
        return norm

    def usual_norm(self, seen: float) -> float:
        """Return at least the norm at which the rate is right."""
        return max(seen, self.probe.loss / rate_from_loss(self.probe, 0))

    def start_again(self) -> None:
        """Forget the first losses too."""
        super().start_again()
        self._losses.zero_()

    def state_dict(self) -> dict[str, Any]:
        """Return the probe and the first losses."""
        return super().state_dict() | {"losses": self._losses.clone()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the probe and the first losses."""
        super().load_state_dict(state)
        self._losses = state["losses"].to(self.device, self._losses.dtype, copy=True)
