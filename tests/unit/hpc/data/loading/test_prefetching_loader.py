"""Samples that are read when they are needed come in the order of those in memory, from threads that end."""

import random
import threading
import time
from functools import partial
from itertools import islice

import numpy as np
import pytest
import torch
from devices import DEVICE

from structlearn.hpc.data.dataset import DataSet
from structlearn.hpc.data.lazy_samples import RawBatch
from structlearn.hpc.data.loading.batch_loader import rank_batches
from structlearn.hpc.data.loading.prefetching_loader import PrefetchingLoader
from structlearn.hpc.data.reading.prefetch import PendingBatch
from structlearn.hpc.runtime.errors import RunError

pytestmark = pytest.mark.device_ci


class Numbers:
    """Samples whose input is their number and, in training, the epoch."""

    strata = reader = None
    shards_by_batch = False

    def __init__(self, numbers, broken=None):
        self.numbers, self.broken, self.read = torch.as_tensor(numbers), broken, []

    def __len__(self):
        return len(self.numbers)

    def select(self, index):
        return Numbers(self.numbers[index])

    def fingerprint(self):
        return str(self.numbers.tolist())

    def one(self, number, epoch):
        time.sleep(0.0002 * (number % 3))  # they end in another order than they began
        if number == self.broken:
            raise ValueError(f"sample {number} is broken")
        self.read.append(number)
        return [float(number), -1.0 if epoch is None else float(epoch)]

    def start_batch(self, index, epoch, threads, to):
        assert to.device == DEVICE
        numbers = self.numbers[torch.from_numpy(index)].tolist()
        tasks = [threads.submit(partial(self.one, number, epoch)) for number in numbers]
        return PendingBatch(
            tasks,
            lambda: RawBatch(torch.tensor([task.result() for task in tasks]), torch.tensor(numbers), torch.ones(1)),
        )

    def finish_batch(self, read, to, *, training):
        return read.inputs * to.mean * (to.std if training else 1), read.targets


def stream(train=range(23), valid=range(100, 703), rank=0, ranks=1, broken=None, threads=3, **more):
    parts = (Numbers(list(train), broken), Numbers(list(valid)), Numbers([]))
    data = DataSet("numbers", "regression", *parts, (2,), 1, torch.tensor(1.0), torch.tensor(2.0), ("y",))
    return PrefetchingLoader(data, 4, DEVICE, seed=3, rank=rank, world_size=ranks, threads=threads, **more)


def readers():
    return [each for each in threading.enumerate() if each.name.startswith("structlearn-read")]


@pytest.mark.parametrize("ahead", [0, 1, 5, 50])
def test_batches_come_in_the_order_of_samples_in_memory(ahead):
    feed = stream(rank=1, ranks=2, ahead=ahead)
    for epoch in (0, 3):
        order = rank_batches(23, 4, seed=3, epoch=epoch, rank=1, world_size=2)
        batches = list(feed.epoch_batches(epoch))
        assert [targets.tolist() for _, targets in batches] == order.tolist()
        assert all((inputs == torch.stack([2 * y, y.new_full((4,), 2 * epoch)], 1)).all() for inputs, y in batches)


def test_an_epoch_goes_on_from_any_step_and_into_the_next():
    whole = [y.tolist() for _, y in islice(stream().training_batches(0), 12)]
    assert [y.tolist() for _, y in islice(stream().training_batches(3), 9)] == whole[3:]


def test_every_sample_of_an_evaluation_is_in_one_ranks_share():
    shares = [list(stream(rank=rank, ranks=3).evaluation_batches("valid")) for rank in range(3)]
    assert torch.cat([y for share in shares for _, y in share]).tolist() == list(range(100, 703))
    assert all((inputs[:, 1] == -1).all() for share in shares for inputs, _ in share)
    assert sum(len(y) for _, y in stream(rank=2, ranks=3).evaluation_batches("valid", whole=True)) == 603
    assert [len(y) for _, y in stream().evaluation_batches("valid", whole=True, batch_size=400)] == [400, 203]
    assert list(stream().evaluation_batches("test")) == []
    assert list(stream(rank=None, ranks=1).evaluation_batches("valid")) == []


def test_an_error_in_a_thread_comes_out_in_the_place_of_its_batch():
    order = rank_batches(23, 4, seed=3, epoch=0, rank=0, world_size=1)
    batches = stream(broken=int(order[2, 1])).epoch_batches(0)
    assert [next(batches)[1].tolist() for _ in range(2)] == order[:2].tolist()
    with pytest.raises(ValueError, match="is broken"):
        next(batches)


def test_an_epoch_that_is_left_early_reads_no_further():
    feed = stream(train=range(4000), ahead=100)
    batches = feed.epoch_batches(0)
    next(batches)
    batches.close()
    items = feed._parts["train"]
    feed._threads.call(lambda: None)  # queued behind all others
    feed._threads.close()
    assert len(items.read) < 101 * 4, "what had not begun was still read"
    assert np.isin(items.read, range(4000)).all()


def test_among_other_ranks_it_has_their_share():
    assert [y.tolist() for _, y in stream().for_rank(1, 2).epoch_batches(0)] == [
        y.tolist() for _, y in stream(rank=1, ranks=2).epoch_batches(0)
    ]


def test_its_threads_end_with_it():
    before = set(readers())  # of earlier tests, which may end at any time
    feed = stream()
    list(feed.epoch_batches(0))
    own = set(readers()) - before
    assert len(own) == 3
    del feed
    for each in own:
        each.join(30)
    assert not own & set(readers())


def test_samples_that_hang_fail_at_the_deadline(monkeypatch):
    released = threading.Event()
    monkeypatch.setattr(Numbers, "one", lambda *_: released.wait(60))
    feed = stream(deadline_s=0.05)
    with pytest.raises(RunError, match=r"numbers gave no sample for 0\.05 s \(.*released\.wait.*compute\.deadline_s"):
        next(feed.epoch_batches(0))
    released.set()


def test_its_own_thread_does_not_undo_what_the_training_draws_meanwhile():
    threads, released = stream(threads=1)._threads, threading.Event()
    began = threading.Event()
    task = threads.submit(lambda: (began.set(), released.wait(60)))
    assert began.wait(60)
    random.random()
    state = random.getstate()
    released.set()
    threads.result(task)
    assert random.getstate() == state


def test_ranks_evaluate_whole_batches_if_the_samples_ask_for_it(monkeypatch):
    monkeypatch.setattr(Numbers, "shards_by_batch", True)
    shards = [stream(valid=range(10), rank=rank, ranks=4).evaluation_batches("valid") for rank in range(4)]
    assert [[y.tolist() for _, y in shard] for shard in shards] == [[], [[0, 1, 2, 3]], [[4, 5, 6, 7]], [[8, 9]]]
