"""The bytes that this process has sent to other ranks. Each call that sends a tensor counts it here.

A message counts with its size. A collective counts with this rank's part of what its best algorithm sends, whichever
library carries it. Headers, votes and other small messages that only steer a run are not counted.

The counter belongs to the process, as a network card's does, because FSDP and the methods on its shards send without
a run's communicator. It steers nothing. This module imports no torch.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager


class _Counter:
    def __init__(self) -> None:
        self.total = 0
        self.lock = threading.Lock()  # asynchronous exchanges also send from a thread of their own


_COUNTER = _Counter()


def sent_bytes() -> int:
    """Return the bytes so far."""
    return _COUNTER.total


def count_message(nbytes: int) -> None:
    """Count bytes that go to one other rank."""
    with _COUNTER.lock:
        _COUNTER.total += nbytes


def count_all_gather(nbytes: int, ranks: int) -> None:
    """Count an all-gather, an all-to-all or a broadcast, after which each rank has ``nbytes``, or a reduce-scatter."""
    count_message(nbytes * (ranks - 1) // ranks)


def count_all_reduce(nbytes: int, ranks: int) -> None:
    """Count an all-reduce of ``nbytes``, which is a reduce-scatter followed by an all-gather."""
    count_all_gather(2 * nbytes, ranks)


@contextmanager
def uncounted() -> Iterator[None]:
    """Leave out what is sent in this block, such as a measurement. No other thread may send meanwhile."""
    before = sent_bytes()
    try:
        yield
    finally:
        count_message(before - sent_bytes())
