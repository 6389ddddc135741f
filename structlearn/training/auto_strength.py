"""`strength: auto`: after each validation, regularizers get a strength in proportion to the generalization gap.

The rule is modeled on MacKay's (1992) evidence update, which sets a penalty by the effective number of parameters per
sample. As in Akaike's criterion, validation loss minus training loss estimates that number. The constants were chosen
on the development tasks of ``experiments/methods/auto_strength``. :mod:`structlearn.training.strength_guard` limits the
rule. Dropout stays off unless the validation loss falls below its first value, because its noise could keep the model
from learning a weak signal. Several automatic regularizers each do an equal share of the work.
"""

import copy
import logging
import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, Final

import torch
from torch import Tensor

from structlearn.interfaces.process_group import Collectives
from structlearn.migrations.method_states import upgrade_strength_state
from structlearn.training.loss_mean import LossMean
from structlearn.training.strength_guard import StrengthGuard
from structlearn.training.strength_knobs import Knob

GAIN: Final = 2.0
"""The pressure of all regularizers together (:mod:`structlearn.training.strength_knobs`), as a multiple of the gap."""
WEIGHT_GAIN: Final = 3.0
FULL_RISE: Final = 0.15
"""For weights, the gain grows to `WEIGHT_GAIN` while the validation loss rises this fraction above its minimum.
SHADE fades to 0 meanwhile: where it does not prevent that rise, it tends to cost accuracy."""
SMOOTHING: Final = 0.5
"""The weight of the newest validation in the running average of the gap."""
PRIOR_PARAMETERS: Final = 50
"""With N training targets the gap counts as at least this over N, so a model with few samples is regularized early."""
MAX_PRIOR_GAP: Final = 0.25
NOTABLE_GAP: Final = 0.05
"""A prior gap above this regularizes by itself, so a strength that stays there gets no warning."""
NEGLIGIBLE_GAP: Final = 0.01
"""A gap that exceeds the prior one by less than this fraction of the training loss counts as the floor."""
MIN_RAISED_SHARE: Final = 0.1
"""A strength that was above its floor in fewer of the epochs, as after one noisy validation, gets a warning."""
MAX_SHRINKAGE: Final = 30.0
"""A term counts as at least its largest value over this. Otherwise a term that the model can drive to 0, such as
SHADE's in a residual branch, would get an ever larger strength."""


@dataclass
class _History:
    gap: float
    """Running average of the validation loss minus the training loss."""
    progress: float
    """How far the validation loss has fallen below its first value; until there are two, the prior gap."""
    largest_units: dict[str, float]
    """The largest result of each knob's `measure`."""
    highest_train_loss: float = 0.0
    """It bounds the gap, so that one bad validation does not ruin the training."""
    first_valid_loss: float = 0.0
    lowest_valid_loss: float = 0.0
    rise: float = 0.0
    """The largest fraction by which the validation loss has exceeded its minimum."""
    updates: int = 0
    raised: list[str] = field(default_factory=list)
    """The knobs that the last update has raised above their floor."""
    raised_epochs: dict[str, int] = field(default_factory=dict)
    """For each knob, the intervals between two updates that have trained above its floor."""

    def add(self, train_loss: float, valid_loss: float, prior_gap: float) -> None:
        self.updates += 1
        for name in self.raised:
            self.raised_epochs[name] = self.raised_epochs.get(name, 0) + 1
        self.raised = []
        self.highest_train_loss = max(self.highest_train_loss, abs(train_loss))
        self.gap += SMOOTHING * (max(prior_gap, min(valid_loss - train_loss, self.highest_train_loss)) - self.gap)
        if self.updates == 1:
            self.first_valid_loss = self.lowest_valid_loss = valid_loss
            return
        self.lowest_valid_loss = lowest = min(self.lowest_valid_loss, valid_loss)
        self.progress = self.first_valid_loss - lowest
        self.rise = max(self.rise, (valid_loss - lowest) / abs(lowest) if lowest else 0.0)


class AutoStrength:
    """Sets the automatic strengths of a training. Several regularizers share the pressure equally.

    Args:
        knobs: The regularizers; there may be none.
        samples: The number of training targets, if it is known.

    Attributes:
        strengths: The current strength of each regularizer, by its knob's name.
    """

    def __init__(self, knobs: Sequence[Knob], samples: int | None) -> None:
        self._knobs = list(knobs)
        self._prior_gap = min(MAX_PRIOR_GAP, PRIOR_PARAMETERS / samples) if samples else 0.0
        self._samples = samples
        self._guard = StrengthGuard()
        self.start_again()

    def start_again(self) -> None:
        """Forget all losses and scores, and return to the first strengths."""
        self._history = _History(self._prior_gap, self._prior_gap, {each.name: 0.0 for each in self._knobs})
        self._losses = LossMean()
        self._guard = StrengthGuard()
        self._set(
            {each.name: 0.0 if each.needs_batch else self._strength(each, each.measure()) for each in self._knobs}
        )

    def _strength(self, knob: Knob, unit: float) -> float:
        gap = self._history.gap
        rise = min(1.0, self._history.rise / FULL_RISE)
        if knob.is_noisy:
            gap = min(gap, self._history.progress)
        else:
            gap = self._guard.safe_gap(knob, gap, self._samples, rise)
        gain = WEIGHT_GAIN * rise if knob.shrinks_weights else GAIN
        return knob.strength(gain * gap / len(self._knobs), unit)

    def _set(self, strengths: Mapping[str, float]) -> None:
        self.strengths = dict(strengths)
        for each in self._knobs:
            each.set(strengths[each.name])

    @property
    def was_never_updated(self) -> bool:
        """Whether a loop has trained, and has reported no validation loss."""
        return not self._history.updates and math.isfinite(self._losses.mean())

    def floor_warning(self) -> str:
        """Return a warning if a strength has hardly trained above its lowest value; mostly nothing."""
        history = self._history
        needed = MIN_RAISED_SHARE * history.updates
        idle = [name for name in self.strengths if history.raised_epochs.get(name, 0) < needed]
        if not idle or history.updates < 2:
            return ""
        return (
            f"{', '.join(idle)} is auto, and has hardly left its floor so far, so it has had little or no effect. It "
            f"follows the validation loss minus the training loss, which augmentation, mixup and label smoothing "
            f"lower; give a number, or tune one"
        )

    def observe_loss(self, loss: Tensor) -> None:
        """Add a training batch's loss, without the regularizers' terms, for :meth:`end_epoch`. No device sync."""
        if self._knobs:
            self._losses.add(loss)

    def end_epoch(self, valid_loss: float, ranks: Collectives, score: float = math.nan) -> None:
        """Call :meth:`update` with the ranks' means of the observed losses and of `valid_loss`. Collective."""
        train_loss, self._losses = self._losses.mean(), LossMean()
        train_loss, valid_loss = _mean_of_finite([train_loss, valid_loss], ranks)
        self.update(train_loss, valid_loss, ranks, score)

    def update(self, train_loss: float, valid_loss: float, ranks: Collectives, score: float = math.nan) -> None:
        """Set the strengths after a validation. Losses that are not finite change nothing. Collective.

        Args:
            train_loss: The mean loss of the last epoch's steps, without regularizers; the same on all ranks.
            valid_loss: The same loss on the validation samples; the same on all ranks.
            ranks: The ranks, which all get the same strengths.
            score: The validation score, higher for better; the same on all ranks.
        """
        if not (self._knobs and math.isfinite(train_loss) and math.isfinite(valid_loss)):
            return
        units = _mean_of_finite([each.measure() for each in self._knobs], ranks)
        history, strengths = self._history, dict(self.strengths)
        history.add(train_loss, valid_loss, self._prior_gap)
        self._guard.add(train_loss, score)
        for knob, unit in zip(self._knobs, units, strict=True):
            if unit > 0:
                history.largest_units[knob.name] = largest = max(history.largest_units[knob.name], unit)
                strengths[knob.name] = self._strength(knob, max(unit, largest / MAX_SHRINKAGE))
        if history.gap > min(self._prior_gap + NEGLIGIBLE_GAP * abs(train_loss), NOTABLE_GAP):
            history.raised = [name for name, strength in strengths.items() if strength > 0]
        self._set(strengths)

    def state_dict(self) -> dict[str, Any]:
        """Return all state; empty without knobs."""
        if not self._knobs:
            return {}
        return {
            "strengths": dict(self.strengths),
            "history": asdict(self._history),
            "losses": self._losses.state_dict(),
            "knobs": {each.name: each.state_dict() for each in self._knobs},
            "guard": self._guard.state_dict(),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load the result of :meth:`state_dict`. Raises ValueError if other strengths were automatic in it."""
        if (saved := sorted(state.get("strengths", ()))) != sorted(self.strengths):
            raise ValueError(
                f"the state has auto for {', '.join(saved) or 'no strength'}, and this training for "
                f"{', '.join(self.strengths) or 'none'}; give the options that it was saved with"
            )
        if self._knobs:
            state, warning = upgrade_strength_state(state)
            if warning:
                logging.getLogger("structlearn").warning(warning)
            self._history = _History(**copy.deepcopy(state["history"]))
            self._guard = StrengthGuard(**state["guard"])
            self._losses.load_state_dict(state["losses"])
            for each in self._knobs:
                each.load_state_dict(state["knobs"][each.name])
            self._set(state["strengths"])


def _mean_of_finite(values: Sequence[float], ranks: Collectives) -> list[float]:
    """Return the mean of each value over the ranks on which it is finite; nan if there is none."""
    own = torch.tensor(values, dtype=torch.float64, device="cpu")
    sums, counts = ranks.all_reduce(torch.stack([own.nan_to_num(0.0, 0.0, 0.0), own.isfinite().double()]))
    means: list[float] = (sums / counts).tolist()
    return means
