"""The thread that picks ahead: its order, its errors, its end."""

import threading
import time
from typing import Any

import pytest
import torch
from devices import DEVICE
from torch import Tensor
from waiting import wait_until

from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data.dataset import DataSet, TensorSamples
from structlearn.hpc.data.loading.in_memory import InMemoryLoader


class Slow:
    """Samples that remember what was asked of them."""

    is_lazy = False

    def __init__(self, fail_at: int | None = None) -> None:
        self.asked: list[int] = []
        self.threads: set[threading.Thread] = set()
        self.fail_at = fail_at

    def __len__(self) -> int:
        return 100

    def __getitem__(self, index: Tensor) -> tuple[Tensor, Tensor]:
        if self.fail_at is not None and self.fail_at in index:
            raise OSError(5, "disk failed")
        self.asked.append(int(index[0]))
        self.threads.add(threading.current_thread())
        return index.clone(), index.clone()


INDICES = [torch.tensor([i]) for i in range(10)]


def read_ahead(samples: Any, ahead: int) -> Any:
    rows = TensorSamples(torch.zeros(1, 1), torch.zeros(1, 1))
    dataset = DataSet("rows", "regression", rows, rows, rows, (1,), 1, torch.zeros(1), torch.ones(1), ("y",))
    config = CustomData(name="mine:load", batch_size=1, placement="host", prefetch=ahead)
    return InMemoryLoader(dataset, config, DEVICE, seed=0, rank=0, world_size=1)._read_ahead(samples, INDICES)


@pytest.fixture
def workers() -> Any:
    """A function that returns the living threads that the test has started."""
    before = set(threading.enumerate())
    return lambda: set(threading.enumerate()) - before


def test_in_order_in_another_thread(workers: Any) -> None:
    samples = Slow()
    assert [inputs.item() for inputs, _ in read_ahead(samples, 3)] == list(range(10))
    assert samples.threads
    assert threading.current_thread() not in samples.threads
    assert not workers()


def test_works_ahead_but_not_further_than_told() -> None:
    samples = Slow()
    batches = read_ahead(samples, 3)
    next(batches)
    wait_until(lambda: len(samples.asked) >= 4)
    time.sleep(0.02)
    assert samples.asked == [0, 1, 2, 3]
    batches.close()


def test_closing_early_ends_the_thread(workers: Any) -> None:
    batches = read_ahead(Slow(), 2)
    next(batches)
    assert workers()
    batches.close()
    assert not workers()


def test_an_error_in_the_consumer_ends_the_thread(workers: Any) -> None:
    def consume() -> None:
        for _ in read_ahead(Slow(), 2):
            raise KeyError

    with pytest.raises(KeyError):
        consume()
    assert not workers()


def test_an_error_in_the_thread_comes_in_its_place(workers: Any) -> None:
    got = []
    with pytest.raises(OSError, match="disk failed"):
        got.extend(inputs.item() for inputs, _ in read_ahead(Slow(fail_at=4), 2))
    batches = read_ahead(Slow(fail_at=4), 2)
    assert [next(batches)[0].item() for _ in range(4)] == [0, 1, 2, 3]
    with pytest.raises(OSError, match="disk failed"):
        next(batches)
    assert not workers()
