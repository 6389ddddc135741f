"""The result of an evaluation."""

import math
from collections.abc import Mapping
from types import MappingProxyType
from typing import Final, NamedTuple, Self

from structlearn.hpc.config.sections.metrics import STANDARD_SCORES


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
    monitored: float | None = None
    """The value of the run's monitor, negated if lower is better; None: the run has none."""

    @classmethod
    def from_columns(cls, row: Mapping[str, float], part: str) -> Self:
        """Return the score of a part, `valid` or `test`, in a row of the record."""
        values = {key.removeprefix(f"{part}_"): value for key, value in row.items() if key.startswith(f"{part}_")}
        loss, accuracy, top5_accuracy, task_loss = (values.pop(name) for name in STANDARD_SCORES)
        return cls(loss, accuracy, top5_accuracy, task_loss, values)

    def by_name(self, prefix: str = "") -> dict[str, float]:
        """Return the standard scores and the metrics, by their names after a prefix such as `valid_`."""
        values = {name: getattr(self, name) for name in STANDARD_SCORES} | dict(self.metrics)
        return {prefix + name: value for name, value in values.items()}

    @property
    def merit(self) -> float:
        """The number that pruners watch, higher for better: the monitor, else the accuracy, else minus the loss."""
        if self.monitored is not None:
            return self.monitored
        return -self.loss if math.isnan(self.accuracy) else self.accuracy

    @property
    def watched_loss(self) -> float:
        """The number that early stopping and plateaus watch, lower for better: by the monitor, else the loss."""
        return self.loss if self.monitored is None else -self.monitored


UNKNOWN_SCORE: Final = Score(math.nan, math.nan)
"""The score after an epoch without an evaluation."""
