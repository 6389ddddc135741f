"""Estimation of the consensus error during training, for the record's /consensus.

The consensus error eps = sum_m ||w_m - mean(w)||^2 (Blot 2018, section 2.5.1) depends on the mean of all weights, which
would take a full all-reduce. A sketch s = S w, with a random matrix S and E[S^T S] = I, is linear and preserves norms
in expectation. So the error of the sketches, sum_m ||s_m||^2 - ||sum_m s_m||^2 / M, is an unbiased estimate of eps,
and costs each rank one short vector.

S sums blocks of the weights with random signs (a count sketch: Charikar, Chen, Farach-Colton 2002). This reads the
weights once, and stores one sign per block of about a thousand.
"""

from collections.abc import Sequence
from typing import Any, Final

import numpy as np
import torch

WIDTH: Final = 1024
"""Length of a sketch. The estimate's relative standard deviation is about sqrt(2 / width) = 4.4 %: enough to plot."""

Sums = np.ndarray[Any, np.dtype[np.float64]]


class Sketch:
    """Count sketch of a set of tensors. Sketches with the same seed are comparable across ranks.

    Args:
        values: flat tensors, on one device. They are read in each call of :meth:`compute`.
        seed: the seed of the random signs.
    """

    def __init__(self, values: Sequence[torch.Tensor], seed: int) -> None:
        self._values = values
        chance = torch.Generator().manual_seed(seed)
        device = values[0].device
        rows = [-(-value.numel() // WIDTH) for value in values]
        self._host = torch.zeros(WIDTH, pin_memory=device.type == "cuda")
        self._event = torch.cuda.Event() if device.type == "cuda" else None
        self._signs = [(torch.randint(0, 2, (row,), generator=chance) * 2.0 - 1).to(device) for row in rows]

    def take(self) -> None:
        """Sketch the current values. On CUDA this only queues the work; see :meth:`ready`."""
        sketch = torch.zeros(WIDTH, device=self._values[0].device)
        for value, signs in zip(self._values, self._signs, strict=True):
            whole = value.numel() // WIDTH
            if whole:
                sketch.addmv_(value[: whole * WIDTH].view(whole, WIDTH).float().t(), signs[:whole])
            if rest := value.numel() - whole * WIDTH:
                sketch[:rest].add_(value[whole * WIDTH :] * signs[-1])
        self._host.copy_(sketch, non_blocking=True)
        if self._event is not None:
            self._event.record()

    def ready(self, *, wait: bool = False) -> bool:
        """Return whether the sketch is in host memory; with ``wait``, wait until it is."""
        if wait and self._event is not None:
            self._event.synchronize()
        return self._event is None or bool(self._event.query())

    def to_sum(self, step: int) -> Sums:
        """Return the float64 vector that is summed over ranks: the sketch, its squared norm, and its step."""
        exact = self._host.double().numpy()
        return np.concatenate([exact, [exact @ exact, step]])


def nothing() -> Sums:
    """Return the summand of a rank that does not train."""
    return np.zeros(WIDTH + 2)


def estimate(sums: Sums, ranks: int) -> tuple[int, float]:
    """Return (the ranks' mean step, their consensus error), given the sum of their :meth:`CountSketch.summand`."""
    together, lengths, steps = sums[:-2], sums[-2], sums[-1]
    return round(steps / ranks), max(0.0, float(lengths - together @ together / ranks))
