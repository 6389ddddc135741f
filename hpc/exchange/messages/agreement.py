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

from structlearn.hpc.comm.communicator import Channel, Flight
from structlearn.hpc.exchange.messages.agenda import Pause

Report = np.ndarray[Any, np.dtype[np.int64]]
"""A rank's report: steps made, whether it has been asked to stop, number of summands offered."""

Offer = np.ndarray[Any, np.dtype[np.float64]]


class Agreement:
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
        decide: Callable[[Report, Report], Pause | None],
        watch: Callable[[float, str], None],
    ) -> None:
        self._channel, self._size, self._decide, self._watch = channel, size, decide, watch
        self.report = np.zeros(3, np.int64)
        self.pause: Pause | None = None
        self.sums: deque[Offer] = deque()
        """Sums of the offers over all ranks, in the order of the offers, the same on every rank."""
        self._sum: tuple[Flight, Report, Report] | None = None
        self._since = 0.0
        self._offered: Offer | None = None
        self._summed = 0
        self._background: tuple[Flight, Offer] | None = None

    def resume(self) -> None:
        """Resume summing after a pause."""
        self.pause = None

    def offer(self, values: Offer) -> None:
        """Offer an array to be summed once every rank has offered one. The result is appended to :attr:`sums`.

        Do not offer the next array before that.
        """
        self._offered = values
        self.report[2] += 1

    def correct(self, values: Offer) -> None:
        """Replace the last offered array, unless its sum has already started."""
        if self._offered is not None and self._background is None:
            self._offered = values

    def expecting(self) -> bool:
        """Return whether this rank has offered an array whose sum has not arrived."""
        return self._offered is not None

    def at_rest(self) -> bool:
        """Return whether no sum of offers is in flight. None starts after a pause that all ranks have seen."""
        return self._background is None

    def move(self) -> None:
        """Make progress on the sums without blocking. Only one thread at a time may call this."""
        self._sum_offers()
        if self.pause is None:
            self._sum_reports()

    def _sum_reports(self) -> None:
        if self._sum is None:
            own = self.report.copy()
            everyone = own.copy()
            self._sum, self._since = (self._channel.sum_(everyone), everyone, own), time.monotonic()
        flight, everyone, own = self._sum
        if flight.done():
            self._sum = None
            self.pause = self._decide(everyone, own)
            if everyone[2] == self._size * (self._summed + 1):  # all have offered, and all see it in this same sum
                assert self._offered is not None
                self._summed += 1
                self._background = (self._channel.sum_(self._offered), self._offered)
        else:
            self._watch(self._since, "report how far it is")

    def _sum_offers(self) -> None:
        if self._background is not None and self._background[0].done():
            values = self._background[1]
            self._background = self._offered = None  # before the trainer sees the sum, and may offer again
            self.sums.append(values)
