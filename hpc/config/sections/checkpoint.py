"""The section ``checkpoint``: when checkpoints are written, and how many are kept."""

from typing import Annotated

from pydantic import Field

from structlearn.methods.options import Count, section


@section
class Checkpoint:
    """Checkpoints of the run's state: when they are written, and how many are kept."""

    every_epochs: Count = 1
    """Number of epochs between two checkpoints. One is always written after the last epoch."""
    every_steps: Count | None = None
    """Number of steps between two additional checkpoints within an epoch; null: none."""
    keep: Annotated[int, Field(ge=2, strict=True)] = 2
    """Number of the newest good checkpoints that are kept (at least two)."""
