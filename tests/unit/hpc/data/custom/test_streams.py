"""Streams: sharding, passes, held-out samples, and resuming."""

import json
import random
import re
import threading
from collections.abc import Callable, Iterable, Iterator
from itertools import count, cycle, islice
from typing import Any

import numpy as np
import pytest
import torch
from devices import DEVICE
from torch.utils.data import IterableDataset, default_collate

from structlearn.hpc.building.run_data import split_sizes_json
from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data import DataSet, ReadLimits, build_loader, load_dataset
from structlearn.hpc.data.trees import stream_split
from structlearn.hpc.runtime.errors import RunError
from structlearn.torch_utils.state_tree import flatten_state, unflatten_state

pytestmark = pytest.mark.device_ci

Loaded = Callable[..., DataSet]
ALL = {"validation": 0.0, "test": 0.0}


class Stream(IterableDataset[Any]):
    """Samples whose numbers a function gives for each pass."""

    def __init__(self, numbers: Callable[[int], Iterable[float]]) -> None:
        self.numbers, self.epoch, self.opened = numbers, 0, list[int]()

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __iter__(self) -> Iterator[Any]:
        self.opened.append(self.epoch)
        return ({"x": torch.tensor([float(each)])} for each in self.numbers(self.epoch))


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in (("SCANNED", 100), ("HEAD", 8), ("MAX_COUNTED", 500), ("MAX_EVALUATION", 50)):
        monkeypatch.setattr(stream_split, f"{name}_SAMPLES", value)
    monkeypatch.setattr("structlearn.hpc.data.trees.stream_cursor.BOOKMARK_SAMPLES", 10)


@pytest.fixture
def load_stream(user_module: Any) -> Loaded:
    """Load what a function returns, with limits."""

    def load(result: Any, limits: ReadLimits = stream_split.DEFAULT_LIMITS, **keys: Any) -> DataSet:
        user_module.load = lambda: result
        return load_dataset(CustomData(name="mine:load", **keys), 0, limits=limits)

    return load


def loader(dataset: DataSet, batch_size: int, rank: int = 0, world_size: int = 1, accumulate: int = 1) -> Any:
    config = CustomData(name="mine:load", batch_size=batch_size)
    found = build_loader(dataset, config, DEVICE, seed=0, rank=rank, world_size=world_size)
    return found.with_accumulation(accumulate)


def numbers(batches: Iterable[Any], limit: int | None = None) -> list[float]:
    return [value for batch in islice(batches, limit) for value in batch["x"].flatten().tolist()]


def shuffled(epoch: int) -> list[int]:
    return random.Random(epoch).sample(range(50), 50)


def test_ranks_share_the_passes_without_gap_or_overlap(load_stream: Loaded) -> None:
    data = load_stream(Stream(lambda epoch: shuffled(epoch)[: 23 + epoch]), **ALL)
    expected = [each for epoch in range(5) for each in shuffled(epoch)[: 23 + epoch]][:120]
    assert numbers(loader(data, 12).training_batches(0), 10) == expected
    ranks = [loader(data, 2, rank, 3, accumulate=2).training_batches(0) for rank in range(3)]
    assert [each for _ in range(10) for batches in ranks for each in numbers(batches, 2)] == expected


def test_a_pause_keeps_the_stream_open_and_a_resume_replays_one_pass(load_stream: Loaded, user_module: Any) -> None:
    collated = list[float]()

    def collate(samples: list[Any]) -> Any:
        collated.append(float(samples[0]["x"]))
        return default_collate(samples)

    user_module.collate, stream = collate, Stream(lambda epoch: range(100 * epoch, 100 * epoch + 25))
    data = load_stream(stream, collate="mine:collate", **ALL)
    stream.opened.clear()
    first = loader(data, 4)
    seen = [each for step in range(0, 15, 5) for each in numbers(first.training_batches(step), 5)]
    assert seen == [*range(25), *range(100, 125), *range(200, 210)]
    state = json.loads(json.dumps(first.state_dict(15)))
    data.train.batcher.reader.call(lambda: None)  # type: ignore[union-attr]
    assert stream.opened == [0, 1, 2]
    collated.clear()
    second = loader(data, 3, rank=1, world_size=2)
    second.load_state_dict(state, 9)
    assert numbers(second.training_batches(9), 2) == [213, 214, 215, 219, 220, 221]
    assert stream.opened[3] == 2
    assert collated[0] == 213


@pytest.mark.parametrize("seeds_torch", [False, True])
def test_random_numbers_follow_from_the_position(load_stream: Loaded, user_module: Any, seeds_torch: bool) -> None:
    def drawn(epoch: int) -> Iterator[float]:
        if seeds_torch:
            torch.manual_seed(epoch)
        for _ in range(30):
            yield float(torch.rand(())) + random.random() + np.random.rand()  # noqa: NPY002

    user_module.collate = lambda samples: {**default_collate(samples), "mask": torch.rand(1) + random.random()}
    data = load_stream(Stream(drawn), collate="mine:collate")
    before, whole = torch.get_rng_state(), loader(data, 4)
    batches = list(islice(whole.training_batches(0), 3))
    assert numbers(whole.evaluation_batches("valid"))
    batches += islice(whole.training_batches(3), 9)
    torch.testing.assert_close(list(islice(loader(data, 4).training_batches(7), 5)), batches[7:], rtol=0, atol=0)
    assert numbers(loader(data, 3).training_batches(0), 16) == numbers(batches)
    assert len(set(numbers(batches))) == 48
    assert torch.equal(torch.get_rng_state(), before)


@pytest.mark.parametrize(
    ("order", "tested"),
    [
        (lambda _: range(50), 10),
        (shuffled, 10),
        (lambda _: cycle(range(50)), 10),
        (lambda _: (i + random.random() / 2 for i in range(50)), 0),
    ],
    ids=["fixed", "shuffled", "cyclic", "augmented"],
)
def test_held_out_samples_are_never_trained_on(load_stream: Loaded, order: Any, tested: int) -> None:
    batches = loader(load_stream(Stream(order)), 4)
    valid, test = (list(map(int, numbers(batches.evaluation_batches(part)))) for part in ("valid", "test"))
    train, length = list(map(int, numbers(batches.training_batches(0), 35))), 46 - tested
    assert (len(valid), len(test)) == (4, tested)
    for start in (0, length, 2 * length):
        assert sorted(train[start : start + length] + valid + test) == list(range(50))


def test_the_length_is_found_only_for_epochs(load_stream: Loaded) -> None:
    by_epochs, sized = ReadLimits(needs_length=True), type("Sized", (Stream,), {"__len__": lambda _: 1000})
    assert len(load_stream(Stream(lambda _: range(300)), by_epochs).train) == 300 - 28
    assert len(load_stream(sized(lambda _: range(1000)), by_epochs, **ALL).train) == 1000
    endless = Stream(lambda _: count())
    assert numbers(loader(load_stream(endless, **ALL), 2).training_batches(400), 1) == [800, 801]
    assert numbers(loader(load_stream(endless, by_epochs, train_size=3, **ALL), 2).training_batches(1), 1) == [2, 0]
    with pytest.raises(RunError, match=r"more than 500 samples.*give the key steps"):
        load_stream(endless, by_epochs)


def test_validation_streams_are_bounded(load_stream: Loaded) -> None:
    parts = {name: Stream(lambda _: count()) for name in ("train", "valid", "test")}
    whole, few = load_stream(parts), load_stream(parts, ReadLimits(evaluation_samples=7))
    assert (len(whole.valid), whole.fingerprint()) == (50, few.fingerprint())
    assert numbers(each for rank in (0, 1) for each in loader(few, 2, rank, 2).evaluation_batches("test")) == [
        *range(7)
    ]
    assert "scores are of the first 7 samples of the stream 'valid' (evaluation.samples)" in few.notes
    sizes = json.loads(split_sizes_json({"valid": 7, "test": 7}, few))
    assert (sizes["valid"], sizes["valid_scored"]) == (None, 7)


def test_a_stream_that_hangs_ends_at_the_deadline(load_stream: Loaded) -> None:
    released = threading.Event()
    with pytest.raises(RunError, match=r"mine:load gave no sample for 0\.05 s.*compute\.deadline_s"):
        load_stream(Stream(lambda _: [released.wait(60)]), ReadLimits(deadline_s=0.05))
    released.set()


class Resumable(IterableDataset[Any]):
    """Augmented samples. As in Hugging Face's streams, a loaded state applies to every later pass."""

    def __init__(self, fault: str) -> None:
        self.fault, self.start, self.next, self.reads = fault, 0, 0, 0

    def __iter__(self) -> Iterator[Any]:
        for number in range(self.start, 200):
            self.next, self.reads = number + 1, self.reads + 1
            yield {"x": number + (torch.rand(1) + random.random() + np.random.rand()) / 4}  # noqa: NPY002

    def state_dict(self) -> dict[str, Any]:
        return {"next": self.next, "other": object() if self.fault == "cannot be saved" else None}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if self.fault == "cannot be loaded":
            raise NotImplementedError
        self.start = state["next"] // 2 if self.fault else state["next"]


def stored(state: Any) -> Any:
    skeleton, tensors = flatten_state(state)
    return unflatten_state(json.loads(json.dumps(skeleton)), tensors)


@pytest.mark.parametrize("step", [22, 40])
@pytest.mark.parametrize("fault", ["", "cannot be saved", "cannot be loaded", "does not give the same samples"])
def test_a_stream_resumes_by_its_state_or_says_why_not(load_stream: Loaded, capfd: Any, fault: str, step: int) -> None:
    data = load_stream(Resumable(fault))
    expected = numbers(loader(data, 8).training_batches(step), 30)
    first = loader(data, 4, rank=0, world_size=2)
    numbers(first.training_batches(0), step)
    data.train.reader.call(lambda: None)  # two threads must not draw at once
    stream = Resumable(fault)
    second = loader(load_stream(stream), 2)
    second.load_state_dict(stored(first.state_dict(step)), step)
    stream.reads = 0
    assert numbers(second.training_batches(step), 1) == expected[:2]
    assert fault or stream.reads < 50
    assert numbers(second.training_batches(step + 1), 119) == expected[2:]
    warnings = capfd.readouterr().err
    assert fault in warnings if fault else not warnings


@pytest.mark.parametrize("shuffles", [False, True])
def test_a_hugging_face_stream_resumes_exactly(load_stream: Loaded, capfd: Any, shuffles: bool) -> None:
    import datasets

    def open_loader() -> Any:
        stream = datasets.Dataset.from_dict({"x": list(range(120))}).to_iterable_dataset(4)
        return loader(load_stream(stream.shuffle(seed=0, buffer_size=16) if shuffles else stream, **ALL), 4)

    first, second = open_loader(), open_loader()
    start = numbers(first.training_batches(0), 50)[:8]
    assert "bookmark" in first.state_dict(50)
    second.load_state_dict(stored(first.state_dict(50)), 50)
    assert numbers(second.training_batches(50), 30) == numbers(first.training_batches(50), 30)
    assert numbers(second.epoch_batches(0), 2) == start
    assert ("reads the stream again" in capfd.readouterr().err) == shuffles


def used_up() -> Stream:
    once = iter(range(60))
    return Stream(lambda _: once)


@pytest.mark.parametrize(
    ("make", "keys", "message"),
    [
        (lambda: Stream(lambda _: []), {}, "returned no samples for 'train'"),
        (used_up, {}, "must start again from the beginning"),
        (used_up, ALL, "must start again from the beginning"),
        (
            lambda: Stream(lambda _: (1 / (40 - i) for i in count())),
            {},
            "sample 40 of the stream 'train' cannot be read",
        ),
        (lambda: Stream(shuffled), {"threads": 2}, "data.threads: got 2, but one thread reads a stream"),
        (lambda: Stream(shuffled), {"train_size": 40}, "data.train_size: the stream has 36 training samples"),
    ],
)
def test_what_cannot_be_used(load_stream: Loaded, make: Any, keys: Any, message: str) -> None:
    with pytest.raises(RunError, match=re.escape(message)):
        load_stream(make(), **keys)


def test_a_change_of_shares_beyond_the_committed_batches_does_not_replay_the_stream(load_stream: Loaded) -> None:
    stream = Stream(lambda _: count())
    own = loader(load_stream(stream, **ALL), 1).for_rank(1, 2).with_accumulation(2)
    shares = [range(3, 4)] * 100
    batches = own.shared_batches(0, shares.__getitem__)
    seen, opened = numbers(batches, 3), len(stream.opened)
    shares[3 + own.committed_batches :] = [range(1, 4)] * 100
    seen += numbers(batches, 20)
    assert seen == [4 * step + number for step, share in enumerate(shares) for number in share][:23]
    assert len(stream.opened) == opened


@pytest.mark.parametrize("unseeded", [None, "train", "valid"])
def test_a_stream_that_does_not_repeat_its_order_warns(load_stream: Loaded, unseeded: str | None) -> None:
    def part(name: str, first: int) -> Stream:
        generator = random.Random() if name == unseeded else random  # the run seeds the global one
        return Stream(lambda _: generator.sample(range(first, first + 40), 40))

    limits = ReadLimits(evaluation_samples=30)  # the order of all 40 would not matter
    dataset = load_stream({"train": part("train", 0), "valid": part("valid", 100)}, limits, test=0.0)
    warned = [name for name in ("train", "valid") for note in dataset.notes if f"{name!r} starts with other" in note]
    assert warned == ([unseeded] if unseeded else [])
