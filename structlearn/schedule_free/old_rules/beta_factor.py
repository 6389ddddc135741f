"""Under rules 2 and 3, the rate follows beta as soon as that rises."""

import math

from structlearn.schedule_free.auto_optimizer import FULL_SHARE
from structlearn.schedule_free.step_control import StepControl


def rate_factor(control: StepControl) -> float:
    """Return the factor by which the learning rate follows a higher beta."""
    return math.sqrt(min(control.optimizer.lead_share / FULL_SHARE, 1.0))
