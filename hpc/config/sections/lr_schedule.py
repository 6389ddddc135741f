"""The section ``schedule``: how the learning rate changes over a run."""

from collections.abc import Iterator
from typing import Annotated, Final, Literal

from pydantic import Field, Tag

from structlearn.arguments.used_values import IfNull
from structlearn.hpc.config.sections.custom_code import CustomSection
from structlearn.hpc.config.sections.named_unions import CUSTOM_TAG, name_discriminator
from structlearn.methods.facts import LengthFacts
from structlearn.methods.options import Count, Fraction, Natural, NonNegative, Positive, section

Interval = Literal["step", "epoch"]
WARMUP_KEYS: Final = ("warmup_epochs", "warmup_steps", "warmup_fraction")


@section
class ScheduleSection(LengthFacts):
    """Keys common to all learning-rate schedules. A schedule is a factor on the learning rate."""

    warmup_epochs: NonNegative = 0.0
    """Raise the learning rate linearly over this many epochs at the start. In a warm-up of W steps, step k (from 1) has
    the factor k / W; in transformers it has (k - 1) / W. Give only one of the three warm-up keys."""
    warmup_steps: Natural = 0
    """Length of the warm-up in steps."""
    warmup_fraction: Fraction = 0.0
    """Length of the warm-up as a fraction of all steps."""

    def length_dependent_options(self, *, counts_steps: bool) -> Iterator[str]:
        """Yield a warm-up whose steps follow from the length or from the evaluations."""
        if self.warmup_fraction:
            yield "warmup_fraction"
        if self.warmup_epochs and counts_steps:
            yield "warmup_epochs"


@section
class ConstantSchedule(ScheduleSection):
    """Keep the learning rate as it is given."""

    name: Literal["constant"] = "constant"

    depends_on_length = False


@section
class StepSchedule(ScheduleSection):
    """Multiply the learning rate by ``factor`` at each milestone."""

    name: Literal["step"] = "step"
    milestones: tuple[Natural, ...]
    """Numbers of epochs, or of steps (see ``interval``), after which the learning rate falls."""
    factor: Positive = 0.1
    """Factor on the learning rate at each milestone."""
    interval: Interval | None = None
    """What the milestones count; null: steps if the run has the key ``steps``, else epochs."""


@section
class CosineSchedule(ScheduleSection):
    """Lower the learning rate along half a cosine, from its full value to ``floor`` times that."""

    name: Literal["cosine"] = "cosine"
    floor: Fraction = 0.0
    """Factor on the learning rate that is approached at the end of the run."""
    interval: Interval | None = None
    """``step``: the rate falls after every step, from the end of the warm-up on. ``epoch``: it falls after every epoch.
    null: by step if the run has the key ``steps``, else by epoch. A run of one epoch has ``step`` by default.
    """


@section
class LinearSchedule(ScheduleSection):
    """Lower the learning rate linearly, from its full value to ``floor`` times that."""

    name: Literal["linear"] = "linear"
    floor: Fraction = 0.0
    """Factor on the learning rate that is approached at the end of the run."""
    interval: Interval = "step"
    """``step``: the rate falls after every step, from the end of the warm-up on. ``epoch``: after every epoch."""


@section
class WsdSchedule(ScheduleSection):
    """Warmup-stable-decay: keep the full learning rate, then lower it step by step at the end of the run."""

    name: Literal["wsd"] = "wsd"
    decay_fraction: Annotated[float, Field(gt=0, le=1)] = 0.2
    """Fraction of all steps over which the learning rate falls."""
    decay_steps: Annotated[Count | None, IfNull(reason="decay_fraction gives them")] = None
    """Number of these steps, in place of ``decay_fraction``."""
    decay: Literal["linear", "cosine", "sqrt"] = "linear"
    """Shape of the decay; ``sqrt`` is 1 minus the square root of its progress."""
    floor: Fraction = 0.0
    """Factor on the learning rate that is approached at the end of the run."""

    depends_on_length = False

    def decay_start(self, steps: int) -> int:
        """Return how many of a run's steps come before the decay, unless the warm-up takes more."""
        return steps - (self.decay_steps or round(self.decay_fraction * steps))


@section
class ExponentialSchedule(ScheduleSection):
    """Multiply the learning rate by ``factor`` after every epoch, or every step."""

    name: Literal["exponential"] = "exponential"
    factor: Annotated[float, Field(gt=0, le=1)] = 0.95
    """Factor on the learning rate after every ``interval``."""
    interval: Interval = "epoch"
    """How often the learning rate falls."""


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


@section
class CustomSchedule(CustomSection, ScheduleSection):
    """A scheduler by its path, such as `torch.optim.lr_scheduler:OneCycleLR`. It gets an optimizer and all other keys.

    - It gets the length of the run as `total_steps`, `num_training_steps`, `T_max`, `total_iters`, `max_steps` or
      `num_steps`, if that parameter has no default and you give no value. With ``interval: epoch``, the length is in
      epochs.
    - If it has a parameter named like a warm-up key, it gets that key and does the warm-up itself.
    - It sees only the first parameter group, so `max_lr` is one number. The others keep their ratio to its rate, and
      follow its momentum or first beta. Nothing else is scheduled.
    - A resumed run steps a new scheduler to its position, so the rate must depend only on the number of steps. In place
      of `ReduceLROnPlateau`, use `plateau`.
    """

    interval: Interval = "step"
    """How often the scheduler is stepped."""


ScheduleConfig = Annotated[
    Annotated[ConstantSchedule, Tag("constant")]
    | Annotated[StepSchedule, Tag("step")]
    | Annotated[CosineSchedule, Tag("cosine")]
    | Annotated[LinearSchedule, Tag("linear")]
    | Annotated[WsdSchedule, Tag("wsd")]
    | Annotated[ExponentialSchedule, Tag("exponential")]
    | Annotated[PlateauSchedule, Tag("plateau")]
    | Annotated[CustomSchedule, Tag(CUSTOM_TAG)],
    name_discriminator("constant", custom=True),
]


def goes_by_step(schedule: ScheduleConfig, *, budget_in_steps: bool) -> bool:
    """Return whether a schedule is a function of the step, rather than of the epoch."""
    interval = "step" if isinstance(schedule, WsdSchedule) else getattr(schedule, "interval", "epoch")
    return budget_in_steps if interval is None else interval == "step"
