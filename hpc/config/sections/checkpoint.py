"""The section ``checkpoint``: when checkpoints are written, and how many are kept."""

from typing import Annotated

from pydantic import Field

from structlearn.hpc.config.sections.durations import IN_SECONDS
from structlearn.methods.options import Count, NonNegative, section


@section
class Checkpoint:
    """Checkpoints of the run's state: when they are written, and how many are kept."""

    every_epochs: Count | None = None
    """Number of epochs between two checkpoints; null: as ``min_interval_s`` allows, or with ``every_steps`` after each
    epoch. A stop, a rung and the end of the run always write one."""
    every_steps: Count | None = None
    """Number of steps between two additional checkpoints within an epoch; null: none."""
    keep: Annotated[int, Field(ge=2, strict=True)] = 2
    """Number of the newest good checkpoints that are kept (at least two)."""
    min_interval_s: Annotated[NonNegative, IN_SECONDS] = 10.0
    """Minimum seconds between two checkpoints at epoch ends, unless ``every_epochs`` or ``every_steps`` is set. The
    interval grows to 100 times the cost of a checkpoint. 0: a checkpoint after every epoch."""

    @property
    def is_timed(self) -> bool:
        """Whether ``min_interval_s`` decides which epochs get a checkpoint."""
        return self.every_epochs is None and self.every_steps is None and self.min_interval_s > 0
