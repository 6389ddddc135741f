"""Random reads that overlap if the storage is slow.

A read from the page cache takes microseconds, and handing it to a thread would take longer than that. A read from a
disk or a parallel file system takes milliseconds, and many of them take hardly longer than one. So the caller reads by
itself, and gets help from other threads only once it has had to wait.

Rejected: ``posix_fadvise`` and ``RWF_NOWAIT``, which need no threads or no clock, but which a file system may ignore or
refuse.
"""

import math
import resource
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache
from typing import Final

from structlearn.hpc.data.reading.reader_threads import ReaderThreads

HELPER_THREADS: Final = 32
"""Threads of a process that help with slow reads, whatever the number of data sets and loaders."""
MAX_MEAN_WAIT_S: Final = 0.0002
"""Reads that wait less than this on average are left to the caller, which then makes about 5,000 in a second."""
SLOW_SLICES: Final = 2
"""So many slices of the reads must be slow before others help. A single one may have waited for the GIL."""
_GROWTH: Final = 2
"""A slice that follows a quick one is so many times as long, so that few are timed."""
_START_LOCK: Final = threading.Lock()


def read_overlapped(read: Callable[[slice], None], count: int, read_one: Callable[[int], None] | None = None) -> None:
    """Read the items from 0 to `count`, each once. If several fail, the error is that of the first.

    Args:
        read: reads a slice of the items, and stores them. Several threads may call it at once. It must wait without
            the GIL, and must not call torch: a process aborts if it exits while another thread is inside torch.
        count: the number of items.
        read_one: reads one item while others are being read; None: `read` does that too.
    """
    done, size, slow_slices = 0, 1, 0
    while done < count and (slow_slices < SLOW_SLICES or done == count - 1):
        some = slice(done, min(count, done + size))
        if _seconds_blocked(read, some) > size * MAX_MEAN_WAIT_S:
            size, slow_slices = 1, slow_slices + 1
        else:
            size *= _GROWTH
        done = some.stop
    if done < count:
        _read_with_helpers(read_one or (lambda item: read(slice(item, item + 1))), range(done, count))


def _seconds_blocked(read: Callable[[slice], None], some: slice) -> float:
    """Read, and return how long this thread has not run meanwhile; 0 if it has had to give up its core."""
    preemptions = resource.getrusage(resource.RUSAGE_THREAD).ru_nivcsw
    start_s = time.perf_counter() - time.thread_time()
    read(some)
    idle_s = time.perf_counter() - time.thread_time() - start_s
    return idle_s if resource.getrusage(resource.RUSAGE_THREAD).ru_nivcsw == preemptions else 0.0


def map_overlapped[Item, Result](read: Callable[[Item], Result], items: Sequence[Item]) -> list[Result]:
    """Return what `read` gives for each item, in order. It is called as in :func:`read_overlapped`."""
    results: dict[int, Result] = {}
    read_overlapped(lambda some: results.update(enumerate(map(read, items[some]), some.start)), len(items))
    return [results[number] for number in range(len(items))]


def _read_with_helpers(read_one: Callable[[int], None], items: range) -> None:
    waiting, errors = deque(items), dict[int, Exception]()

    def read_waiting() -> None:
        with suppress(IndexError):  # none is left
            while not errors:
                item = waiting.popleft()
                try:
                    read_one(item)
                except Exception as error:  # noqa: BLE001 - raised in the caller
                    errors[item] = error

    with _START_LOCK:
        helpers = _helper_threads()
    tasks = [helpers.submit(read_waiting) for _ in items[1 : 1 + HELPER_THREADS]]
    try:
        # The caller reads too, so it ends even if the helpers are busy, or are gone after a fork or at the exit.
        read_waiting()
    finally:
        waiting.clear()
    helpers.wait([task for task in tasks if not task.cancel()])
    if errors:
        raise errors[min(errors)]


@cache
def _helper_threads() -> ReaderThreads:
    """Start the helpers. They have no deadline, because the loader has one for the whole batch."""
    return ReaderThreads("data", HELPER_THREADS, math.inf, runs_user_code=False)
