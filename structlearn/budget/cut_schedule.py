"""The steps after which a model is pruned on its way to one or more sizes.

The cuts count the run's steps, and a checkpoint holds their schedule; a resumed run does not plan anew. So more epochs
only fine-tune longer. Other ranks or fewer epochs move the remaining cuts, so that the budget is always met.
"""

from bisect import bisect_right
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from structlearn.arguments.option_error import OptionError

PRUNING_SHARE: Final = 0.4
"""The fraction of its steps after which a size is reached by default; the rest are fine-tuning.

On a ResNet pruned to a tenth, 0.45 was 1.4 points more accurate than 0.25, and took a fifth more time.
"""
STEPS_IF_UNKNOWN: Final = 400
"""The steps of each size until the length of the training is given."""
MAX_CUTS: Final = 20
MIN_INTERVAL: Final = 4
"""Steps between two cuts, at least."""
WARMUP_SHARE: Final = 0.2
"""The fraction of the pruning steps that passes before the first cut."""


@dataclass(frozen=True)
class CutSchedule:
    """Evenly spaced cuts at the start of each stage. A stage prunes the model to one size and then fine-tunes it."""

    stage_steps: int
    """The length of a stage."""
    until_step: int
    """The step of a stage after which its last cut is made."""
    stages: int = 1
    max_cuts: int = MAX_CUTS

    @classmethod
    def of(cls, steps: int | None, until_step: int | None, stages: int = 1) -> CutSchedule:
        """Return the schedule for a training of `steps` steps in all, if that is known.

        Raises:
            ValueError: `until_step` leaves no step for fine-tuning.
        """
        if steps is None:
            stage_steps = STEPS_IF_UNKNOWN if until_step is None else round(until_step / PRUNING_SHARE)
        else:
            stage_steps = max(1, steps // stages)
        if until_step is not None and until_step >= stage_steps:
            raise OptionError(
                "until_step",
                f"it is {until_step}, but there are {stage_steps} steps{' for each size' * (stages > 1)}; "
                f"give fewer, or leave it out",
            )
        return cls(stage_steps, until_step or max(1, round(PRUNING_SHARE * stage_steps)), stages)

    @cached_property
    def cuts(self) -> list[int]:
        """The steps of a stage after which the model is cut."""
        span = self.until_step - max(1, round(WARMUP_SHARE * self.until_step))
        gaps = min(self.max_cuts - 1, span // MIN_INTERVAL)
        return [self.until_step - round(span * number / max(1, gaps)) for number in range(gaps, -1, -1)]

    def cuts_after(self, stage: int, step: int) -> list[int]:
        """Return the steps of the training, later than `step`, after which a stage (from 0) cuts."""
        start = stage * self.stage_steps
        return [start + each for each in self.cuts[bisect_right(self.cuts, step - start) :]]
