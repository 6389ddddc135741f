"""The section ``checkpoint``: when checkpoints are written, and how many are kept."""

from typing import Annotated

from pydantic import Field

from structlearn.arguments.used_values import OFF, IfNull
from structlearn.hpc.config.sections.durations import IN_SECONDS
from structlearn.methods.options import Count, NonNegative, section


@section
class Checkpoint:
    """Checkpoints of the run's state: when they are written, and how many are kept.

    A stop, a rung and the end of the run always write one. By default, so do the first epoch after each start, and then
    each epoch that ends at least `min_interval_s` after the previous checkpoint. They are written one at a time, files
    of up to 64 MiB in the background. They then cost under 3 % of a run longer than a minute, unless the first and the
    last alone take more than 2 %.

    The spacing changes no result. It decides how much work a kill without warning loses, and from which epoch a
    diverged run resumes. Until a killed run has caught up, its record and status may show epochs that it will train
    again.

    Every byte is under a checksum. A damaged checkpoint is reported and set aside, and the previous one is used.
    """

    every_epochs: Annotated[Count | None, IfNull(reason="min_interval_s or every_steps decides")] = None
    """Number of epochs between two checkpoints; null: as `min_interval_s` allows, or with `every_steps` after each
    epoch.
    """
    every_steps: Annotated[Count | None, OFF] = None
    """Number of steps between two additional checkpoints within an epoch; null: none."""
    keep: Annotated[int, Field(ge=2, strict=True)] = 2
    """Number of the newest good checkpoints that are kept (at least two)."""
    min_interval_s: Annotated[NonNegative, IN_SECONDS] = 10.0
    """Minimum seconds between two checkpoints at epoch ends, unless `every_epochs` or `every_steps` is set. The
    interval grows to 100 times the cost of the previous checkpoint on the slowest rank: the time that training waited,
    plus the writer's CPU time. 0: a checkpoint after every epoch.
    """

    @property
    def is_timed(self) -> bool:
        """Whether ``min_interval_s`` decides which epochs get a checkpoint."""
        return self.every_epochs is None and self.every_steps is None and self.min_interval_s > 0
