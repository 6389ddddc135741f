"""The result of an evaluation, and how two results compare."""

import math
from collections.abc import Mapping
from types import MappingProxyType
from typing import Final, NamedTuple


class Score(NamedTuple):
    """Mean loss and accuracies; nan where undefined (regression, or no samples)."""

    loss: float
    accuracy: float
    top5_accuracy: float = math.nan
    """Fraction of targets among the five likeliest classes; nan unless there are more than five classes."""
    task_loss: float = math.nan
    """Beside a custom loss, the cross-entropy or mean squared error; nan if the outputs do not predict the targets."""
    metrics: Mapping[str, float] = MappingProxyType({})
    """Further metrics, by name."""

    def beats(self, other: "Score") -> bool:
        """Return whether this score is better: a higher accuracy, with ties broken by the lower loss.

        In a regression the lower loss wins. A score whose loss is nan beats none, and is beaten by all others.
        """
        return self.sort_key > other.sort_key

    @property
    def sort_key(self) -> tuple[float, float]:
        """The tuple by which scores are ordered."""
        if math.isnan(self.loss):
            return -math.inf, -math.inf
        return -self.loss if math.isnan(self.accuracy) else self.accuracy, -self.loss


UNKNOWN_SCORE: Final = Score(math.nan, math.nan)
"""The score after an epoch without an evaluation."""
