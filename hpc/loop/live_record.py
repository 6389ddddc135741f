"""Write the record within a long epoch, so that the loggers get its steps.

The ranks pause for it as for a stop, because asynchronous ones have no other moment for a collective. Rejected: sending
the values of rank 0 alone, which the epoch's end would have to replace.
"""

import time
from typing import Final

from structlearn.hpc.exchange import Pause
from structlearn.hpc.reporting.reporter import Reporter

INTERVAL_S: Final = 30.0


class LiveRecord:
    """Asks for these pauses in a run with `loggers` and `record.every_steps`, and uses them."""

    def __init__(self, reporter: Reporter) -> None:
        self._reporter = reporter
        self._is_on = bool(reporter.components.config.loggers) and reporter.steps is not None
        self._last_write = time.monotonic()

    @property
    def wants_pause(self) -> bool:
        """Whether this rank finds the record too old."""
        return self._is_on and time.monotonic() - self._last_write >= INTERVAL_S

    def note_write(self) -> None:
        """Note that the record is up to date."""
        self._last_write = time.monotonic()

    def at_pause(self, pause: Pause) -> Pause:
        """Write the record if the ranks have stopped only for that, and return what else the pause is for. Collective.

        If it is for nothing else, that is CUT: training then continues with the batches that were read ahead.
        """
        if not self._is_on or pause is not Pause.STOP:
            return pause
        components, state = self._reporter.components, self._reporter.state
        has_other_reason = components.wants_to_stop or components.training.rate_control.wants_pause
        if any(components.comm.all_gather(has_other_reason, "agree on why the ranks pause")):
            return pause
        self._reporter.record_open_steps()
        self._reporter.record_measured()
        components.record_file.write_if_due(state.record)
        self.note_write()
        total = state.progress.step * components.exchange.num_workers
        is_save_due = components.exchange.pause_schedule.due_pause(total, stop=False) is Pause.SAVE
        return Pause.SAVE if is_save_due else Pause.CUT
