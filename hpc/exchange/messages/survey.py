"""Measures how far apart the ranks are while they train, for the record's /consensus."""

from typing import Self

from torch import nn

from structlearn.hpc.exchange.messages.contents import named_weights
from structlearn.hpc.exchange.messages.sketch import Sketch, Sums, estimate, nothing
from structlearn.hpc.exchange.messages.slices import slices_of
from structlearn.seeding import seed_for


class Survey:
    """Sketches a rank's weights periodically, and turns the sums over ranks into consensus errors.

    The caller sums the sketches over ranks. One measurement is in flight at a time; any that falls due meanwhile is
    skipped.

    Args:
        model: this rank's model; None for a rank that does not train, which contributes zeros.
        seed: the run's seed, which must be the same on all ranks.
        every: steps between two measurements.
        workers: number of ranks that train.
    """

    def __init__(self, model: nn.Module | None, seed: int, every: int, workers: int) -> None:
        self.every, self._workers, self._model, self._seed = every, workers, model, seed
        self._sketch = self._new_sketch()
        self._next = every
        self._at = 0
        self._taken = self._given = False

    @classmethod
    def planned(cls, model: nn.Module | None, seed: int, every: int | None, workers: int) -> Self | None:
        """Return a monitor, or None if ``every`` is None or only one rank trains."""
        return None if every is None or workers == 1 else cls(model, seed, every, workers)

    def _new_sketch(self) -> Sketch | None:
        if self._model is None:
            return None
        weights = list(named_weights(self._model).values())
        return Sketch(slices_of(weights, 1)[0], seed_for(self._seed, "exchange"))

    def restructure(self) -> Sums | None:
        """Replace a sketch that has not been summed yet by one of the pruned model.

        Returns:
            The replacement for the result of :meth:`take_summand`, if its sum has not arrived; else None.
        """
        self._sketch = self._new_sketch()
        if self._sketch is not None and (self._taken or self._given):
            self._sketch.take()
            self._sketch.ready(wait=True)
        return self._summand() if self._given else None

    def _summand(self) -> Sums:
        return nothing() if self._sketch is None else self._sketch.to_sum(self._at)

    def forget(self) -> None:
        """Discard a sketch that has not been summed yet. Called on all ranks, with no message in flight."""
        self._taken = self._given = False

    def resume(self, made: int) -> None:
        """Resume at a step of the run."""
        self._next = (made // self.every + 1) * self.every

    def rests(self, made: int) -> bool:
        """Return whether no measurement is in flight or due at this step of the run."""
        return made < self._next and not self._taken and not self._given

    def due(self, step: int, made: int) -> None:
        """Compute a sketch, if one is due.

        Args:
            step: this rank's step count.
            global_step: the run's step count.
        """
        if not self._taken and not self._given and made >= self._next:
            if self._sketch is not None:
                self._sketch.take()
            self._at, self._taken, self._next = step, True, (made // self.every + 1) * self.every

    def give(self, *, wait: bool = False) -> Sums | None:
        """Return this rank's summand once, when its sketch is ready; otherwise None.

        Args:
            wait: wait for a sketch that is still being copied from a CUDA device.
        """
        if not self._taken or not (self._sketch is None or self._sketch.ready(wait=wait)):
            return None
        self._taken, self._given = False, True
        return self._summand()

    def heard(self, sums: Sums) -> tuple[int, float]:
        """Return (step, consensus error), given the sums over all ranks."""
        self._given = False
        return estimate(sums, self._workers)
