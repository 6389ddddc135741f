"""What keeps `strength: auto` from doing harm: a limit on the gap, and a veto by the validation score.

No regularizer closes the gap of a model that memorizes its samples. Its term shrinks instead, so that the same pressure
takes an ever larger strength. The validation loss does not show the damage: it stays below that of an unregularized,
overconfident model. Unguarded, the last model of an MLP on a few hundred images lost 14 points with SHADE, and
3 to 4 with weight decay or a penalty.

Rejected: holding the strength while the validation loss is above its minimum, which still lost 8 points; and a veto
alone, which lost 3, because the score does not return when the strength falls.
"""

import math
from dataclasses import asdict, dataclass
from typing import Final

from structlearn.training.strength_knobs import Knob

FULL_VETO: Final = 0.02
"""The pressure fades to 0 while the validation score falls this fraction below its best."""
MAX_GAP_RATIO: Final = 10.0
"""The gap counts as at most this multiple of the lowest training loss. Beyond that, it mostly shows overconfidence."""


@dataclass
class StrengthGuard:
    """What the validations so far have shown. Higher scores are better, and None means that there was none yet."""

    lowest_train_loss: float | None = None
    score: float | None = None
    best_score: float | None = None
    recent_best_score: float | None = None
    """The best score since the training loss was at its lowest."""

    def add(self, train_loss: float, score: float) -> None:
        """Add a validation. A score that is not finite is left out."""
        if self.lowest_train_loss is None or train_loss < self.lowest_train_loss:
            self.lowest_train_loss = train_loss
            self.recent_best_score = None
        if not math.isfinite(score):
            return
        self.score = score
        if self.best_score is None or score > self.best_score:
            self.best_score = score
        if self.recent_best_score is None or score > self.recent_best_score:
            self.recent_best_score = score

    def allowed_gap(self, knob: Knob, gap: float) -> float:
        """Return the part of the gap that a regularizer may act on."""
        # A loss that can be negative does not show how well the samples are fitted.
        if self.lowest_train_loss is not None and self.lowest_train_loss >= 0:
            gap = min(gap, MAX_GAP_RATIO * self.lowest_train_loss)
        # A score that falls together with the training loss is overfitting. Smaller weights cure that; SHADE does not.
        best = self.recent_best_score if knob.shrinks_weights else self.best_score
        if best is None or self.score is None or self.score >= best:
            return gap
        shortfall, tolerance = best - self.score, FULL_VETO * abs(best)
        if shortfall >= tolerance:
            return 0.0
        return gap * (1 - shortfall / tolerance)

    def safe_gap(self, knob: Knob, gap: float, samples: int | None, rise: float) -> float:
        """Return the allowed gap, reduced for few samples and by the `rise` of the validation loss, from 0 to 1."""
        gap = self.allowed_gap(knob, gap) * knob.safe_fraction(samples)
        return gap if knob.shrinks_weights else gap * (1 - rise)

    def state_dict(self) -> dict[str, float | None]:
        """Return the arguments that restore this guard."""
        return asdict(self)
