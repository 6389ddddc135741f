"""How asynchronous ranks agree on the next pause: a rolling, non-blocking all-reduce of progress reports.

Message order, on every rank:

1. After each step the trainer updates the local report: (steps made, stop requested, summands offered).
2. The progress thread starts an all-reduce of a copy of that report. Training continues.
3. When it completes, every rank holds the same sum, and calls ``decide`` with it.
4. If the sum shows that all ranks have offered a summand (a sketch for the consensus error), every rank starts a second
   all-reduce for those. All ranks see this in the same sum, so collectives start in the same order everywhere.
5. If ``decide`` returned no pause, go to 2. Otherwise no further report is summed: each trainer sees the pause after
   its current step, drains its transport, and later calls ``resume``.

A failed rank is detected because step 3 times out. A collective at fixed steps would make fast ranks wait for slow
ones. Reporting to a coordinator rank was rejected too.
"""

import time
from collections import deque
from collections.abc import Callable
from typing import Any

import numpy as np

from structlearn.hpc.comm.communicator import Channel, Request
from structlearn.hpc.exchange.messages.pause_schedule import Pause

ProgressReport = np.ndarray[Any, np.dtype[np.int64]]
"""A rank's report: steps made, whether it has been asked to stop, number of summands offered."""

Summand = np.ndarray[Any, np.dtype[np.float64]]


class PauseAgreement:
    """The rolling sum of progress reports, and occasional sums of arrays that all ranks offer.

    Args:
        channel: the channel between the ranks.
        size: number of ranks.
        decide: maps (the sum of all reports, this rank's report in that sum) to a pause or None. All ranks see the same
            sequence of sums, and must return the same result. After a pause nothing is summed until :meth:`resume`.
        check_deadline: called while a sum is pending, with its start time and a description of it.
    """

    def __init__(
        self,
        channel: Channel,
        size: int,
        decide: Callable[[ProgressReport, ProgressReport], Pause | None],
        check_deadline: Callable[[float, str], None],
    ) -> None:
        self._channel, self._size, self._decide, self._check_deadline = channel, size, decide, check_deadline
        self.report = np.zeros(3, np.int64)
        self.pause: Pause | None = None
        self.sums: deque[Summand] = deque()
        """Sums of the offers over all ranks, in the order of the offers, the same on every rank."""
        self._report_sum: tuple[Request, ProgressReport, ProgressReport] | None = None
        self._since = 0.0
        self._offered: Summand | None = None
        self._num_offer_sums = 0
        self._offer_sum: tuple[Request, Summand] | None = None

    def resume(self) -> None:
        """Resume summing after a pause."""
        self.pause = None

    def offer(self, values: Summand) -> None:
        """Offer an array to be summed once every rank has offered one. The result is appended to :attr:`sums`.

        Do not offer the next array before that.
        """
        self._offered = values
        self.report[2] += 1

    def replace_offer(self, values: Summand) -> None:
        """Replace the last offered array, unless its sum has already started."""
        if self._offered is not None and self._offer_sum is None:
            self._offered = values

    def has_pending_offer(self) -> bool:
        """Return whether this rank has offered an array whose sum has not arrived."""
        return self._offered is not None

    def is_quiescent(self) -> bool:
        """Return whether no sum of offers is in flight. None starts after a pause that all ranks have seen."""
        return self._offer_sum is None

    def progress(self) -> None:
        """Make progress on the sums without blocking. Only one thread at a time may call this."""
        self._sum_offers()
        if self.pause is None:
            self._sum_reports()

    def _sum_reports(self) -> None:
        if self._report_sum is None:
            own = self.report.copy()
            total = own.copy()
            self._report_sum, self._since = (self._channel.all_reduce_(total), total, own), time.monotonic()
        request, total, own = self._report_sum
        if request.done():
            self._report_sum = None
            self.pause = self._decide(total, own)
            if total[2] == self._size * (self._num_offer_sums + 1):  # all have offered, and all see it in this same sum
                assert self._offered is not None
                self._num_offer_sums += 1
                self._offer_sum = (self._channel.all_reduce_(self._offered), self._offered)
        else:
            self._check_deadline(self._since, "report its progress")

    def _sum_offers(self) -> None:
        if self._offer_sum is not None and self._offer_sum[0].done():
            values = self._offer_sum[1]
            self._offer_sum = self._offered = None  # before the trainer sees the sum, and may offer again
            self.sums.append(values)
