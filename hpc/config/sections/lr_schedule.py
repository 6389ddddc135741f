"""The section ``schedule``: how the learning rate changes over a run."""

from typing import Annotated, Literal

from pydantic import Field, Tag

from structlearn.hpc.config.sections.named_unions import name_discriminator
from structlearn.methods.options import Fraction, Natural, NonNegative, Positive, section


@section
class ScheduleSection:
    """Keys common to all learning-rate schedules. A schedule is a factor on the learning rate."""

    warmup_epochs: NonNegative = 0.0
    """Raise the learning rate linearly over this many epochs at the start, step by step."""


@section
class ConstantSchedule(ScheduleSection):
    """Keep the learning rate as it is given."""

    name: Literal["constant"] = "constant"


@section
class StepSchedule(ScheduleSection):
    """Multiply the learning rate by ``factor`` at each milestone."""

    name: Literal["step"] = "step"
    milestones: tuple[Natural, ...]
    """Numbers of epochs after which the learning rate falls."""
    factor: Positive = 0.1
    """Factor on the learning rate at each milestone."""


@section
class CosineSchedule(ScheduleSection):
    """Lower the learning rate along half a cosine, epoch by epoch, from its full value to ``floor`` times that."""

    name: Literal["cosine"] = "cosine"
    floor: Fraction = 0.0
    """Factor on the learning rate that is approached at the end of the run."""


@section
class ExponentialSchedule(ScheduleSection):
    """Multiply the learning rate by ``factor`` after every epoch."""

    name: Literal["exponential"] = "exponential"
    factor: Annotated[float, Field(gt=0, le=1)] = 0.95
    """Factor on the learning rate after every epoch."""


@section
class PlateauSchedule(ScheduleSection):
    """Multiply the learning rate by ``factor`` after over ``patience`` epochs without a lower validation loss."""

    name: Literal["plateau"] = "plateau"
    factor: Annotated[float, Field(gt=0, lt=1)] = 0.1
    """Factor on the learning rate at each plateau."""
    patience: Natural = 10
    """Epochs without improvement that are tolerated."""
    min_delta: NonNegative = 0.0
    """Smallest improvement that counts: the loss must be lower than the best one by more than this."""


ScheduleConfig = Annotated[
    Annotated[ConstantSchedule, Tag("constant")]
    | Annotated[StepSchedule, Tag("step")]
    | Annotated[CosineSchedule, Tag("cosine")]
    | Annotated[ExponentialSchedule, Tag("exponential")]
    | Annotated[PlateauSchedule, Tag("plateau")],
    name_discriminator("constant"),
]
