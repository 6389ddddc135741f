"""What rules 1 and 2 share."""

from dataclasses import asdict
from typing import Any

import torch
from torch import Tensor

from structlearn.interfaces.process_group import Collectives
from structlearn.schedule_free.old_rules.probe import add_norm, probe_model
from structlearn.schedule_free.rate_probe import NEW_LAYER_FACTOR, RateProbe
from structlearn.schedule_free.rules.base import Rule
from structlearn.torch_utils.averaging_rules import real_view


class WholeModelRule(Rule):
    """A rule that judges the model as a whole, and raises the rate of a pretrained model's new linear layers."""

    def inspect_weights(self, ranks: Collectives, *, pretrained: bool | None) -> None:
        """Take the weights of rank 0 as the initial ones. `pretrained` is what is known of the model as a whole."""
        self.probe = RateProbe(**ranks.broadcast_value(asdict(probe_model(self.model, pretrained=pretrained))))

    def _new_parameters(self) -> list[Tensor]:
        names = set(self.probe.new_parameters)
        return [parameter for name, parameter in self.model.named_parameters() if name in names]

    def summary(self) -> str:
        """Return the message that states the rates in use."""
        rate, factors = self.optimizer.scale, self.optimizer.factors
        kind = " for a pretrained model" if self.probe.pretrained else ""
        new = f", and {rate * max(factors.values()):.2g} for its new layers" if factors else ""
        return f"auto: chose the learning rate {rate:.2g}{kind}{new}"

    def details(self) -> list[str]:
        """Return the lines that the full account adds to :meth:`summary`."""
        lines = [f"This training has rule {self.number}, which judges the model as a whole."]
        return lines + [f"{name} counts as new." for name in self.probe.new_parameters]

    def _norm_of(self, parameter: Tensor, gradient: Tensor) -> Tensor:
        norm = real_view(gradient.to_dense()).abs().sum(dtype=torch.float32)  # on a CPU, norm(1) is far slower
        return norm * NEW_LAYER_FACTOR if parameter in self.optimizer.factors else norm

    def observe_healthy_start(self, norm: float, batch_norms: int) -> None:
        """Take note of an ordinary gradient in the first steps, and of the BatchNorms in training mode."""
        self.probe.batch_norms = batch_norms
        add_norm(self.probe, norm)

    def start_again(self) -> None:
        """Forget all measurements."""
        super().start_again()
        self.probe.norm = self.probe.peak_norm = 0.0

    def resume(self, state: dict[str, Any]) -> None:
        """Load the rest, once the optimizer has its rates and roles."""
        self.optimizer.scale, factor = state["rates"]  # as of the last measurement
        self.optimizer.factors = dict.fromkeys(self.optimizer.factors, factor)
        super().resume(state)
