"""The schedule of pruning, fine-tuning and learning-rate drops (Wolinski 2020, sections 3.4.2, 3.5.4 and 4.8.1)."""

from math import inf
from typing import Any, Final, Literal

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.checks import check_count, check_share

Phase = Literal["pruning", "fine_tuning", "done"]
MAX_LR_DROPS: Final = 2
"""Number of learning-rate drops during fine-tuning; the next plateau ends training."""
MIN_FACTOR_TOLERANCE: Final = 1e-9
"""Relative tolerance when the learning-rate factor is compared with `min_factor`."""


class PhaseSchedule:
    """Phase A prunes until nothing improves; phase B then fine-tunes, with two learning-rate drops.

    Phase A ends when neither the number of units nor the best validation accuracy has improved for `patience` epochs
    (Wolinski 2020, section 3.5.4). Phase B has no penalty and no pruning. When its best accuracy has not improved for
    `patience` epochs, the learning rate is divided by 10; the third time, training ends instead. Phase B tracks its
    best model separately, since those of phase A are larger and may have been better for that reason alone.

    With `min_factor` there is no phase B (ShrinkNets draft, sections 3 and 4.1.1), and pruning continues until training
    ends. When the best accuracy has not improved for `patience` epochs, the learning rate is divided by 10. Training
    ends when it would fall below `min_factor` times the initial one.

    Args:
        patience: Epochs without improvement; 50 in Wolinski 2020, 5 in the ShrinkNets draft.
        min_factor: Smallest factor on the learning rate. None enables fine-tuning.

    Raises:
        ValueError: `patience` is not a positive integer, or `min_factor` is not between 0 and 1.
    """

    def __init__(self, patience: int = defaults.PRUNING_PATIENCE, min_factor: float | None = None) -> None:
        self.patience = check_count("patience", patience)
        self.min_factor = None if min_factor is None else check_share("min_factor", min_factor)
        self.phase: Phase = "pruning"
        self.best = False
        """Whether the last epoch was the best so far within fine-tuning, or overall if there is no fine-tuning."""
        self._waited = 0
        self._drops = 0
        self._accuracy = -inf
        self._units: float = inf

    @property
    def factor(self) -> float:
        """Factor on the learning rate: 1, then 0.1, then 0.01, ..."""
        return 0.1**self._drops

    def after_epoch(self, accuracy: float, units: int) -> None:
        """Update the phase at the end of an epoch.

        Args:
            accuracy: Accuracy on the validation set; higher is better, nan is no improvement.
            units: Number of units left.
        """
        if self.phase == "done":
            self.best = False
            return
        better, fewer = accuracy > self._accuracy, units < self._units
        self._accuracy, self._units = max(self._accuracy, accuracy if better else -inf), min(self._units, float(units))
        before = self.phase == "pruning" and self.min_factor is None  # before fine-tuning, which is to come
        self.best = better and not before
        self._waited = 0 if better or (fewer and before) else self._waited + 1
        if self._waited < self.patience:
            return
        self._waited = 0
        if before:
            self.fine_tune()
        elif self._can_drop_lr():
            self._drops += 1
        else:
            self.phase = "done"

    def fine_tune(self) -> None:
        """End phase A now, if it is still running and a phase B follows."""
        if self.phase == "pruning" and self.min_factor is None:
            self.phase, self._accuracy, self._waited = "fine_tuning", -inf, 0

    def _can_drop_lr(self) -> bool:
        """Return whether a plateau lowers the learning rate instead of ending training."""
        if self.min_factor is None:
            return self._drops < MAX_LR_DROPS
        return 0.1 ** (self._drops + 1) >= self.min_factor * (1 - MIN_FACTOR_TOLERANCE)

    def reopen(self) -> None:
        """Resume a finished schedule. It ends again after `patience` epochs without improvement."""
        if self.phase == "done":
            self.phase = "fine_tuning" if self.min_factor is None else "pruning"

    def state_dict(self) -> dict[str, Any]:
        """Return all state but the patience, as plain values."""
        return {
            "phase": self.phase,
            "best": self.best,
            "waited": self._waited,
            "drops": self._drops,
            "accuracy": self._accuracy,
            "units": self._units,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`."""
        self.phase, self.best = state["phase"], bool(state["best"])
        self._waited, self._drops = int(state["waited"]), int(state["drops"])
        self._accuracy, self._units = float(state["accuracy"]), float(state["units"])
