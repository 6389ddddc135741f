"""The time that a rank takes for its own batches, without what it waits for other ranks."""

import math
import time
from statistics import fmean, stdev
from typing import Any, Final, NamedTuple

import torch

_MIN_STEPS: Final = 3
_STEPS_PER_OUTLIER: Final = 12


class Pace(NamedTuple):
    """A rank's seconds for one batch, and twice their standard error."""

    seconds: float
    error: float


class WorkClock:
    """Adds up the spans from :meth:`start` to :meth:`stop`, step by step. It never waits for the device.

    On CUDA a span lies between two events of the compute stream. So it includes the time for which the device has
    waited for its own host and input pipeline, but not for the previous step's all-reduce.
    """

    def __init__(self, device: torch.device) -> None:
        self._cuda = device.type == "cuda"
        self._since: Any = None
        self._spans: list[tuple[Any, Any]] = []
        self._steps: list[list[tuple[Any, Any]]] = []

    def start(self) -> None:
        """Begin a span."""
        self._since = self._mark()

    def stop(self) -> None:
        """End the span."""
        self._spans.append((self._since, self._mark()))

    def end_step(self) -> None:
        """Count the spans since the last call as one step."""
        self._steps.append(self._spans)
        self._spans = []

    def take(self) -> list[float]:
        """Return the seconds of each step since the last call, except for those that the device has not finished."""
        steps, self._steps = self._steps, []
        if not self._cuda:
            return [sum(end - start for start, end in spans) for spans in steps]
        finished = [spans for spans in steps if all(end.query() for _, end in spans)]
        return [sum(start.elapsed_time(end) for start, end in spans) / 1e3 for spans in finished]

    def _mark(self) -> Any:
        if not self._cuda:
            return time.perf_counter()
        event = torch.cuda.Event(enable_timing=True)
        event.record()
        return event


def estimate_pace(step_seconds: list[float], batches: int) -> Pace | None:
    """Return the pace of some steps of so many batches each; None if they are too few.

    The slowest steps are left out, because they may have compiled, or begun an epoch. A median would also leave out
    the waits for an input pipeline that delivers in bursts.
    """
    outliers = max(1, len(step_seconds) // _STEPS_PER_OUTLIER)
    kept = [seconds / batches for seconds in sorted(step_seconds)[:-outliers]]
    if len(kept) < _MIN_STEPS:
        return None
    return Pace(fmean(kept), 2 * stdev(kept) / math.sqrt(len(kept)))
