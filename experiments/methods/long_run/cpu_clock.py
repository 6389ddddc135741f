"""A run's CPU time as a metric, because the record's wall time means little on a busy machine."""

import time

from torch import Tensor

import structlearn


class StartClock(structlearn.Callback):
    """Notes the CPU time before the first step. A resumed run counts from zero again."""

    started = 0.0

    def on_train_start(self, context: object) -> None:
        """Start the clock."""
        StartClock.started = time.process_time()


def cpu_seconds(_outputs: Tensor, _targets: Tensor) -> float:
    """Return the CPU time of this process since the training began."""
    return time.process_time() - StartClock.started


cpu_seconds.higher_is_better = False
