"""Rule 4: in a model that trains from scratch, each matrix has a rate from its number of inputs, without a cap.

A few steep directions can hold nearly all of a gradient, and swing at any rate, as the boundary term of a
physics-informed network does. Successive gradients then oppose each other while the flat directions still need long
steps. A higher beta damps the swing, so the rate follows beta only where that is very high, as in a fit without noise.

Rejected: a longer average, which harms short runs and precise fits; a rate that never follows beta, which harms precise
fits; the cosine of successive directions in place of gradients; and a transformer's need of rows for all models,
which harms an LSTM.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from structlearn.schedule_free.rate_probe import has_layer_norm, median_width
from structlearn.schedule_free.rate_rule import WIDTH_RATE
from structlearn.schedule_free.rules.by_layer import LayerRule

if TYPE_CHECKING:
    from torch import Tensor

TRANSFORMER_ROWS_PER_WIDTH: Final = 12
"""For its full rate, a model needs a row in a step for each unit of its width, and a transformer so many."""
FULL_RATE_SHARE: Final = 0.04
"""The rate falls with the root of 1 - beta only below this."""
BASE_WARMUP: Final = 50
WARMUP_PER_WIDTH: Final = 0.5


class InputsRule(LayerRule):
    """The rule that `methods.auto` states under its option `rule`. Other kinds of training have the rates of rule 3."""

    number = 4

    @property
    def _is_from_scratch(self) -> bool:
        """Whether the model has matrices, all of them new, and is neither a linear probe nor has an opponent."""
        verdicts = {facts.is_trained for facts in self._facts.values() if facts.width}
        return verdicts == {False} and not (self._linear_probe_rate or self.probe.has_opponent)

    def _width_rate(self, width: int) -> float:
        """Return the rate for one input. Small batches lower it, once the first step has shown their rows."""
        needed = width * (TRANSFORMER_ROWS_PER_WIDTH if has_layer_norm(self.model) else 1)
        return WIDTH_RATE * math.sqrt(min((self._rows or needed) / needed, 1.0))

    def _rate_of_new_layers(self) -> float:
        if not self._is_from_scratch:
            return super()._rate_of_new_layers()
        typical = self._typical_of(trained=False)
        return min(typical.weight_scale, self._width_rate(typical.width) / math.sqrt(typical.width))

    def _own_rates(self) -> dict[Tensor, float]:
        rates = super()._own_rates()
        if self._is_from_scratch:
            typical = self._typical_of(trained=False)
            width_rate = self._width_rate(typical.width)
            matrices = {weight: facts for weight, facts in self._facts.items() if facts.fan_in and not facts.is_table}
            sizes = [(facts.fan_in, facts.size) for facts in matrices.values()]
            typical_fan_in = median_width(sizes) if sizes else 1
            for weight, facts in matrices.items():
                fan_in = max(facts.fan_in, typical_fan_in) if facts.is_kernel else facts.fan_in
                rates[weight] = min(typical.weight_scale, width_rate / math.sqrt(fan_in))
        return rates

    @property
    def _beta_factor(self) -> float:
        return math.sqrt(min(self.control.optimizer.lead_share / FULL_RATE_SHARE, 1.0))

    def warmup_steps(self) -> int:
        """Return the number of steps over which the rates rise."""
        if not self._is_from_scratch:
            return super().warmup_steps()
        return BASE_WARMUP + int(WARMUP_PER_WIDTH * self._typical_of(trained=False).width)
