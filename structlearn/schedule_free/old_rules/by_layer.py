"""Rule 3: all new layers share the capped rate of `rate_rule.py` and its warm-up, also in a model from scratch."""

from structlearn.schedule_free.old_rules.beta_factor import rate_factor
from structlearn.schedule_free.rules.by_inputs import InputsRule


class LayerRule(InputsRule):
    """The rule of trainings that began with it. Their stored facts may lack `fan_in`, which it never reads."""

    number = 3

    @property
    def _has_rates_by_inputs(self) -> bool:
        return False

    @property
    def _beta_factor(self) -> float:
        return rate_factor(self.control)
