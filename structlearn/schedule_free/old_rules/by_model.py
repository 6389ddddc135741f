"""Rule 2: the majority of the weights decides whether the whole model is pretrained."""

from torch import Tensor

from structlearn.schedule_free.old_rules.beta_factor import rate_factor
from structlearn.schedule_free.old_rules.whole_model import WholeModelRule
from structlearn.schedule_free.rate_rule import choose_rates, choose_warmup
from structlearn.schedule_free.rules.controlled import ControlledRule


class ModelRule(WholeModelRule, ControlledRule):
    """The rule of trainings that began with it."""

    number = 2

    def rates(self, step: int) -> tuple[float, dict[Tensor, float]]:
        """Return the rate, and the factor of a pretrained model's new linear layers."""
        rate, factor = choose_rates(self.probe, step)
        return rate * rate_factor(self.control), dict.fromkeys(self._new_parameters(), factor)

    def warmup_steps(self) -> int:
        """Return the number of steps over which the rate rises."""
        return choose_warmup(self.probe)

    def assign_roles(self) -> None:
        """Give a pretrained model neither matrix steps nor the default weight decay."""
        self.control.assign_roles(pretrained=self.probe.pretrained)
