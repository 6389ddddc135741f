"""Schedule-Free AdamW (Defazio et al. 2024), and what `auto` adds: matrix steps, a learning rate, and recovery."""

from structlearn.interfaces.averaging_optimizer import LEAD
from structlearn.schedule_free.auto_rate import AutoRate
from structlearn.schedule_free.optimizer import ScheduleFreeAdamW, ScheduleFreeAverage

__all__ = ["LEAD", "AutoRate", "ScheduleFreeAdamW", "ScheduleFreeAverage"]
