"""Seconds spent in each phase of the training loop."""

import time
from itertools import pairwise
from typing import Any, Final

import torch

from structlearn.hpc.files.record_file import COLUMNS

# The phases of a step only queue work on a device; the others end with the host waiting for their results.
_ASYNC_PHASES = frozenset({"data", "forward", "backward", "optimizer", "exchange"})


# Marks kept before the older half is read. A device is never this many kernels behind its host (its queue holds about a
# thousand), so reading that half does not wait. An epoch of any length needs no more events than this.
_MAX_MARKS: Final = 4096


class PhaseTimer:
    """Accumulates the seconds of each phase, from one call of :meth:`enter` to the next.

    On the CPU that is wall time. On a CUDA device the host runs ahead of the kernels, so CUDA events mark the phases in
    the device's stream. They are read at the end of an epoch, and also during a long one, so no step synchronizes with
    the device. A host phase (``evaluate``, ``checkpoint``) starts when the device has finished the work queued before
    it, so that no time is counted twice.
    """

    def __init__(self, device: torch.device) -> None:
        self._cuda = device.type == "cuda"
        self.phase = ""
        self._since = time.perf_counter()
        self.seconds = dict.fromkeys(COLUMNS["profile"], 0.0)
        self._on_device = False
        self._marks: list[tuple[str, Any]] = []
        self._spare: list[Any] = []  # events to use again: making one costs more than recording it

    def enter(self, phase: str) -> None:
        """Start a phase: a column of /profile, or "" for time that is not counted."""
        if phase == self.phase and phase in _ASYNC_PHASES:
            return
        now = time.perf_counter()
        if self.phase and not self._on_device:
            self.seconds[self.phase] += now - self._since
        on_device = self._cuda and phase in _ASYNC_PHASES
        if on_device or self._on_device:
            self._record_event(phase if on_device else "")
        if phase and not on_device and self._marks:
            self._marks[-1][1].synchronize()
            now = time.perf_counter()
        self.phase, self._since, self._on_device = phase, now, on_device

    def take(self) -> dict[str, float]:
        """Return the seconds of each phase since the last call, and reset them."""
        if self._marks:
            self._read_events(len(self._marks) - 1)
        taken, self.seconds = self.seconds, dict.fromkeys(self.seconds, 0.0)
        return taken

    def _record_event(self, phase: str) -> None:
        """Mark where a phase starts in the device's stream; an empty name only ends the last phase."""
        if len(self._marks) == _MAX_MARKS:
            self._read_events(_MAX_MARKS // 2)
        event = self._spare.pop() if self._spare else torch.cuda.Event(enable_timing=True)
        event.record()
        self._marks.append((phase, event))

    def _read_events(self, count: int) -> None:
        """Add up the first ``count`` phases of the device. The mark that ends them stays: it starts the next phase."""
        self._marks[count][1].synchronize()
        for (phase, start), (_, end) in pairwise(self._marks[: count + 1]):
            if phase:
                self.seconds[phase] += start.elapsed_time(end) / 1e3
        self._spare += [event for _, event in self._marks[:count]]
        del self._marks[:count]
