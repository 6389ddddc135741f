"""Rule 2: the majority of the weights decides whether the whole model is pretrained."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from structlearn.schedule_free.rate_rule import choose_rates, choose_warmup
from structlearn.schedule_free.rules.base import Rule
from structlearn.schedule_free.rules.controlled import ControlledRule

if TYPE_CHECKING:
    from torch import Tensor


class ModelRule(ControlledRule):
    """The rule of trainings that began with it."""

    number = 2
    ignored_options = ("pretrained",)

    def rates(self, step: int) -> tuple[float, dict[Tensor, float]]:
        """Return the rate, and the factor of a pretrained model's new linear layers."""
        rate, factor = choose_rates(self.probe, step)
        return rate * self.control.rate_factor, dict.fromkeys(self._new_parameters(), factor)

    def warmup_steps(self) -> int:
        """Return the number of steps over which the rate rises."""
        return choose_warmup(self.probe)

    def assign_roles(self) -> None:
        """Give a pretrained model neither matrix steps nor the default weight decay."""
        self.control.assign_roles(pretrained=self.probe.pretrained)

    def resume(self, state: dict[str, Any]) -> None:
        """Load the rates as of the last measurement, and the control's state."""
        Rule.resume(self, state)
        super().resume(state)
