"""A warning for a run whose `ema` or `swa` ends while the model still learns fast."""

from typing import Final

import numpy as np
from numpy.typing import NDArray

from structlearn.hpc.config.run_config import Config

EMA_LAG: Final = 0.1
"""The mean age of the weights in `ema`, as a fraction of the steps, while its decay still grows."""
NOTABLE_LOSS: Final = 0.03
"""The fraction of the validation loss that the lag must cost."""


def lagging_average_warning(config: Config, steps: NDArray[np.int64], valid_losses: NDArray[np.float64]) -> str:
    """Return a warning if the last weights are probably much better than their average, given a run's epochs.

    The cost of the lag is the average's age, times the last slope of the validation loss.
    """
    is_scored = np.isfinite(valid_losses)
    steps, losses = steps[is_scored], valid_losses[is_scored]
    if len(steps) < 2 or steps[-1] <= steps[-2] or losses[-1] <= 0:
        return ""
    slope = (losses[-2] - losses[-1]) / (steps[-1] - steps[-2])
    if config.swa is not None:
        key, age = "swa", (1 - config.swa.start) * steps[-1] / 2
        slope *= 2  # the mean moves half as fast as the weights
    elif config.ema is not None:
        key, age = "ema", min(EMA_LAG * steps[-1], config.ema.decay / (1 - config.ema.decay))
    else:
        return ""
    if slope * age <= NOTABLE_LOSS * losses[-1]:
        return ""
    return (
        f"{key}: the validation loss still fell fast at the end, so the average of the weights may score worse "
        f"than the last ones; train longer, give a schedule that lowers the rate, or leave {key} out"
    )
