"""Measures how far apart the ranks are while they train, for the record's /consensus."""

from typing import Self

from torch import nn

from structlearn.hpc.exchange.messages.contents import named_weights
from structlearn.hpc.exchange.messages.sketch import Sketch, Sums, estimate, nothing
from structlearn.hpc.exchange.messages.slices import slices_of
from structlearn.seeding import seed_for


class Survey:
    """Takes a sketch of a rank's weights when one is due, and turns the sums over ranks into consensus errors.

    The caller sums the sketches over the ranks. One measurement is under way at a time; any that comes due meanwhile is
    left out.

    Args:
        model: this rank's network; None for a rank that does not train, which gives zeros.
        seed: the master seed. Ranks with the same seed can compare their sketches.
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
        """Return a survey, or None if none is configured (``every`` is None) or only one rank trains."""
        return None if every is None or workers == 1 else cls(model, seed, every, workers)

    def _new_sketch(self) -> Sketch | None:
        if self._model is None:
            return None
        weights = list(named_weights(self._model).values())
        return Sketch(slices_of(weights, 1)[0], seed_for(self._seed, "exchange"))

    def restructure(self) -> Sums | None:
        """Replace a sketch that has not been summed yet by one of the cut network.

        Returns:
            The numbers to offer in place of those that :meth:`give` returned, if their sum has not come.
        """
        self._sketch = self._new_sketch()
        if self._sketch is not None and (self._taken or self._given):
            self._sketch.take()
            self._sketch.ready(wait=True)
        return self._summand() if self._given else None

    def _summand(self) -> Sums:
        return nothing() if self._sketch is None else self._sketch.to_sum(self._at)

    def forget(self) -> None:
        """Discard a sketch that has not been summed yet. Called on all ranks, when no message is under way."""
        self._taken = self._given = False

    def resume(self, made: int) -> None:
        """Go on after ``made`` steps of the run."""
        self._next = (made // self.every + 1) * self.every

    def rests(self, made: int) -> bool:
        """Return whether no measurement is under way or due at this step of the run."""
        return made < self._next and not self._taken and not self._given

    def due(self, step: int, made: int) -> None:
        """Take a sketch, if one is due.

        Args:
            step: the steps that this rank has made.
            made: the step that the run is at.
        """
        if not self._taken and not self._given and made >= self._next:
            if self._sketch is not None:
                self._sketch.take()
            self._at, self._taken, self._next = step, True, (made // self.every + 1) * self.every

    def give(self, *, wait: bool = False) -> Sums | None:
        """Return what this rank adds to the sum, once, when its sketch is ready; else None.

        Args:
            wait: wait for a sketch that is still on its way from a CUDA device.
        """
        if not self._taken or not (self._sketch is None or self._sketch.ready(wait=wait)):
            return None
        self._taken, self._given = False, True
        return self._summand()

    def heard(self, sums: Sums) -> tuple[int, float]:
        """Return (step, consensus error), given the sums over all ranks."""
        self._given = False
        return estimate(sums, self._workers)
