"""Estimation of the consensus error during training, for the record's /consensus.

The consensus error eps = sum_m ||w_m - mean(w)||^2 (Blot 2018, section 2.5.1) depends on the mean of all weights, which
would take a full all-reduce. A sketch s = S w, with a random matrix S and E[S^T S] = I, is linear and preserves norms
in expectation. So the error of the sketches, sum_m ||s_m||^2 - ||sum_m s_m||^2 / M, is an unbiased estimate of eps,
and costs each rank one short vector.

S sums blocks of the weights with random signs (a count sketch: Charikar, Chen, Farach-Colton 2002). This reads the
weights once, and stores one sign per block of about a thousand.
"""

from collections.abc import Sequence
from typing import Any, Final, Self

import numpy as np
import torch
from torch import nn

from structlearn.hpc.exchange.messages.exchanged_tensors import named_weights
from structlearn.hpc.exchange.messages.slices import slice_views
from structlearn.torch_utils.seeding import seed_for

SKETCH_WIDTH: Final = 1024
"""Length of a sketch. The estimate's relative standard deviation is about sqrt(2 / width) = 4.4 %: enough to plot."""

SketchSum = np.ndarray[Any, np.dtype[np.float64]]


class CountSketch:
    """Count sketch of a set of tensors. Sketches with the same seed are comparable across ranks.

    Args:
        values: flat tensors, on one device. They are read in each call of :meth:`compute`.
        seed: the seed of the random signs.
    """

    def __init__(self, values: Sequence[torch.Tensor], seed: int) -> None:
        self._values = values
        generator = torch.Generator().manual_seed(seed)
        device = values[0].device
        rows = [-(-value.numel() // SKETCH_WIDTH) for value in values]
        self._host = torch.zeros(SKETCH_WIDTH, device="cpu", pin_memory=device.type == "cuda")
        self._event = torch.cuda.Event() if device.type == "cuda" else None
        bits = [torch.randint(0, 2, (row,), generator=generator, device="cpu") for row in rows]
        self._signs = [(drawn * 2.0 - 1).to(device) for drawn in bits]

    def compute(self) -> None:
        """Sketch the current values. On CUDA this only queues the work; see :meth:`ready`."""
        sketch = torch.zeros(SKETCH_WIDTH, device=self._values[0].device)
        for value, signs in zip(self._values, self._signs, strict=True):
            full_rows = value.numel() // SKETCH_WIDTH
            if full_rows:
                sketch.addmv_(
                    value[: full_rows * SKETCH_WIDTH].view(full_rows, SKETCH_WIDTH).float().t(), signs[:full_rows]
                )
            if rest := value.numel() - full_rows * SKETCH_WIDTH:
                sketch[:rest].add_(value[full_rows * SKETCH_WIDTH :] * signs[-1])
        self._host.copy_(sketch, non_blocking=True)
        if self._event is not None:
            self._event.record()

    def ready(self, *, wait: bool = False) -> bool:
        """Return whether the sketch is in host memory; with ``wait``, wait until it is."""
        if wait and self._event is not None:
            self._event.synchronize()
        return self._event is None or bool(self._event.query())

    def summand(self, step: int) -> SketchSum:
        """Return the float64 vector that is summed over ranks: the sketch, its squared norm, and its step."""
        exact = self._host.double().numpy()
        return np.concatenate([exact, [exact @ exact, step]])


def zero_summand() -> SketchSum:
    """Return the summand of a rank that does not train."""
    return np.zeros(SKETCH_WIDTH + 2)


def estimate_consensus_error(sums: SketchSum, ranks: int) -> tuple[int, float]:
    """Return (the ranks' mean step, their consensus error), given the sum of their :meth:`CountSketch.summand`."""
    total, lengths, steps = sums[:-2], sums[-2], sums[-1]
    return round(steps / ranks), max(0.0, float(lengths - total @ total / ranks))


class ConsensusMonitor:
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
        self._next_step = every
        self._sketch_step = 0
        self._sketched = self._submitted = False

    @classmethod
    def create_if_enabled(cls, model: nn.Module | None, seed: int, every: int | None, workers: int) -> Self | None:
        """Return a monitor, or None if ``every`` is None or only one rank trains."""
        return None if every is None or workers == 1 else cls(model, seed, every, workers)

    def _new_sketch(self) -> CountSketch | None:
        if self._model is None:
            return None
        weights = list(named_weights(self._model).values())
        return CountSketch(slice_views(weights, 1)[0], seed_for(self._seed, "exchange"))

    def restructure(self) -> SketchSum | None:
        """Replace a sketch that has not been summed yet by one of the pruned model.

        Returns:
            The replacement for the result of :meth:`take_summand`, if its sum has not arrived; else None.
        """
        self._sketch = self._new_sketch()
        if self._sketch is not None and (self._sketched or self._submitted):
            self._sketch.compute()
            self._sketch.ready(wait=True)
        return self._summand() if self._submitted else None

    def _summand(self) -> SketchSum:
        return zero_summand() if self._sketch is None else self._sketch.summand(self._sketch_step)

    def discard(self) -> None:
        """Discard a sketch that has not been summed yet. Called on all ranks, with no message in flight."""
        self._sketched = self._submitted = False

    def resume(self, global_step: int) -> None:
        """Schedule the next measurement after a step of the run."""
        self._next_step = (global_step // self.every + 1) * self.every

    def is_idle(self, global_step: int) -> bool:
        """Return whether no measurement is in flight or due at this step of the run."""
        return global_step < self._next_step and not self._sketched and not self._submitted

    def sketch_if_due(self, step: int, global_step: int) -> None:
        """Compute a sketch, if one is due.

        Args:
            step: this rank's step count.
            global_step: the run's step count.
        """
        if not self._sketched and not self._submitted and global_step >= self._next_step:
            if self._sketch is not None:
                self._sketch.compute()
            self._sketch_step, self._sketched = step, True
            self.resume(global_step)

    def take_summand(self, *, wait: bool = False) -> SketchSum | None:
        """Return this rank's summand once, when its sketch is ready; otherwise None.

        Args:
            wait: wait for a sketch that is still being copied from a CUDA device.
        """
        if not self._sketched or not (self._sketch is None or self._sketch.ready(wait=wait)):
            return None
        self._sketched, self._submitted = False, True
        return self._summand()

    def finish_measurement(self, sums: SketchSum) -> tuple[int, float]:
        """Return (step, consensus error), given the sums over all ranks."""
        self._submitted = False
        return estimate_consensus_error(sums, self._workers)
