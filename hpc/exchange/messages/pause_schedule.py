"""When all ranks pause together: at the end of an epoch, for a checkpoint, for a cut, or to stop."""

from collections.abc import Callable
from enum import Enum


class Pause(Enum):
    """The reason for a pause. It is the same on all ranks."""

    SAVE = "save"
    CUT = "cut"
    EPOCH = "epoch"
    STOP = "stop"


class PauseSchedule:
    """Computes the next pause from the total steps of all ranks, identically on every rank.

    In synchronous training the total grows by ``size`` per step. Asynchronous ranks pause at the same totals.

    Args:
        steps_per_epoch: steps per rank in an epoch, if all ranks were equally fast.
        every_steps: steps per rank between two checkpoints; None: only at the ends of epochs.
        size: number of ranks.
        epoch_start: returns the steps per rank before an epoch (from 0); None: all epochs have ``steps_per_epoch``.
    """

    def __init__(
        self,
        steps_per_epoch: int,
        every_steps: int | None,
        size: int,
        epoch_start: Callable[[int], int] | None = None,
    ) -> None:
        self._size, self._epoch_start = size, epoch_start or (lambda epoch: epoch * steps_per_epoch)
        self._save_every = every_steps * size if every_steps else None
        self._epoch_end = self._epoch_start(1) * size
        self._next_save = self._save_every
        self.next_cut: int | None = None
        """Steps per rank after which a cut or a rewind point is due. It takes effect with :meth:`resume`."""
        self._cut_at: int | None = None
        self.extra_save = 0
        """Steps per rank after which a further checkpoint is due; 0: none. It takes effect with :meth:`resume`."""

    def resume(self, epoch: int, total: int) -> None:
        """Resume in epoch ``epoch`` (from 0), after ``total`` steps. Every epoch gets at least one step."""
        self._epoch_end = max(self._epoch_start(epoch + 1) * self._size, total + 1)
        self._next_save = (total // self._save_every + 1) * self._save_every if self._save_every else None
        if total < self.extra_save * self._size:
            self._next_save = min(self._next_save or self._epoch_end, self.extra_save * self._size)
        self._cut_at = None if self.next_cut is None else max(self.next_cut * self._size, total + 1)

    def pause_by(self, total: int) -> None:
        """Pause after ``total`` steps at the latest, as for a cut. Call it after :meth:`resume`."""
        self._cut_at = min(self._cut_at or total, total)

    def steps_left(self, total: int) -> int:
        """Return the total steps left until the next pause; 0 or less if it is due."""
        return min(self._epoch_end, self._next_save or self._epoch_end, self._cut_at or self._epoch_end) - total

    def due_pause(self, total: int, *, stop: bool) -> Pause | None:
        """Return the pause that is due after ``total`` steps, or None.

        The end of an epoch takes precedence over a stop request, because no step of the epoch is left. A cut that
        is due is made in any pause.
        """
        if total >= self._epoch_end:
            return Pause.EPOCH
        if stop:
            return Pause.STOP
        if self._next_save is not None and total >= self._next_save:
            return Pause.SAVE
        return Pause.CUT if self._cut_at is not None and total >= self._cut_at else None
