"""An ordered, lazy map over a thread pool, for work on images. Reading and decoding release the GIL."""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final

from structlearn.hpc.machine.cores_and_mpi import count_cpu_cores

ITEMS_PER_TASK: Final = 4
"""Items per task. With one item per task and ten cores or more, scheduling takes longer than reading."""
MAX_THREADS: Final = 64
"""More threads than these only contend for the GIL."""


def map_in_threads[Item, Result](
    work: Callable[[Item], Result], items: Sequence[Item]
) -> Iterator[tuple[Item, Result]]:
    """Yield each item with the result of `work` on it, in order.

    There are two threads per core, because half of them may be waiting for the disk. Only a few results are buffered.
    """
    count = min(2 * count_cpu_cores(), MAX_THREADS)
    waiting: deque[tuple[Sequence[Item], Future[list[Result]]]] = deque()
    pool = ThreadPoolExecutor(count)
    try:
        for begin in range(0, len(items), ITEMS_PER_TASK):
            span = items[begin : begin + ITEMS_PER_TASK]
            waiting.append((span, pool.submit(lambda span: [work(item) for item in span], span)))
            if len(waiting) >= 2 * count:
                first, results = waiting.popleft()
                yield from zip(first, results.result(), strict=True)
        while waiting:
            first, results = waiting.popleft()
            yield from zip(first, results.result(), strict=True)
    finally:
        pool.shutdown(cancel_futures=True)
