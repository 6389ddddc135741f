"""Many images at once, in order, and few of them in memory."""

import time

import pytest

from structlearn.hpc.images import thread_map
from structlearn.hpc.images.thread_map import map_in_threads


def test_results_come_in_order_with_their_items() -> None:
    def work(item: int) -> int:
        time.sleep(0.001 * (item % 3))
        return item * item

    assert list(map_in_threads(work, range(5, 48))) == [(item, item * item) for item in range(5, 48)]
    assert list(map_in_threads(work, [])) == []


def test_threads_do_not_run_ahead(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(thread_map, "MAX_THREADS", 2)
    begun: list[int] = []
    results = map_in_threads(begun.append, range(10_000))
    next(results)
    time.sleep(0.05)
    assert len(begun) <= 4 * thread_map.ITEMS_PER_TASK
    results.close()  # type: ignore[attr-defined]


def test_an_error_ends_the_work() -> None:
    with pytest.raises(ZeroDivisionError):
        list(map_in_threads(lambda item: 1 // (50 - item), range(100_000)))
