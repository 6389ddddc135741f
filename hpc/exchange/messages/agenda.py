"""When all ranks pause together: at the end of an epoch, for a checkpoint, or to stop."""

from enum import Enum


class Pause(Enum):
    """The reason for a pause. It is the same on all ranks."""

    SAVE = "save"
    EPOCH = "epoch"
    STOP = "stop"


class Agenda:
    """Computes the next pause from the total steps of all ranks, identically on every rank.

    In synchronous training the total grows by ``size`` per step. Asynchronous ranks pause at the same totals.

    Args:
        steps_per_epoch: steps per rank in an epoch, if all ranks were equally fast.
        every_steps: steps per rank between two checkpoints; None: only at the ends of epochs.
        size: number of ranks.
        at_step: steps per rank after which there is one extra checkpoint; 0: none.
    """

    def __init__(self, steps_per_epoch: int, every_steps: int | None, size: int, at_step: int = 0) -> None:
        self._epoch = steps_per_epoch * size
        self._every = every_steps * size if every_steps else None
        self._once = at_step * size
        self._ends = self._epoch
        self._saves = self._every

    def resume(self, epoch: int, total: int) -> None:
        """Resume in epoch ``epoch`` (from 0), after ``total`` steps. Every epoch gets at least one step."""
        self._ends = max((epoch + 1) * self._epoch, total + 1)
        self._saves = (total // self._every + 1) * self._every if self._every else None
        if total < self._once:
            self._saves = min(self._once, self._saves or self._once)

    def left(self, total: int) -> int:
        """Return the total steps left until the next pause; 0 or less if it is due."""
        return min(self._ends, self._saves or self._ends) - total

    def due(self, total: int, *, stop: bool) -> Pause | None:
        """Return the pause that is due after ``total`` steps, or None.

        The end of an epoch takes precedence over a stop request, because no step of the epoch is left.
        """
        if total >= self._ends:
            return Pause.EPOCH
        if stop:
            return Pause.STOP
        return Pause.SAVE if self._saves is not None and total >= self._saves else None
