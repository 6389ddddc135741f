"""A stream that is longer than what a run scans of it gives the right score, or is refused."""

import random
from itertools import islice

import pytest
import torch
from devices import DEVICE
from torch.utils.data import IterableDataset

from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data import PriorTraining, ReadLimits, build_loader, load_dataset
from structlearn.hpc.data.trees import stream_split, tree_dataset
from structlearn.hpc.runtime.errors import ConfigError

N, CONFIG = 900, CustomData(name="mine:load", batch_size=100)
MIXED = random.Random(0).sample(range(N), N)


class Stream(IterableDataset):
    """Numbers in an order, whose classes rise with them. An augmentation adds less than 1."""

    def __init__(self, order, classes=3, noise=lambda: 0, offset=0):
        self.order, self.classes, self.noise, self.offset = order, classes, noise, offset

    def __iter__(self):
        return ((torch.tensor([self.offset + i + float(self.noise())]), i * self.classes // N) for i in self.order())


class Sized(Stream):
    def __len__(self):
        return N


def by_class():
    return range(N)


def buffered():
    return sorted(range(N), key=lambda index: index + 60 * random.random())


def shuffled():
    return random.sample(range(N), N)


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch):
    monkeypatch.setattr(stream_split, "SCANNED_SAMPLES", 250)
    for module in (stream_split, tree_dataset):
        monkeypatch.setattr(module, "MAX_EVALUATION_SAMPLES", 250)


def numbers(dataset, part):
    loader = build_loader(dataset, CONFIG, DEVICE, seed=0, rank=0, world_size=1)
    batches = islice(loader.training_batches(0), 18) if part == "train" else loader.evaluation_batches(part)
    return [int(value) for inputs, _ in batches for value in inputs.flatten().tolist()]


def sizes_when_resumed(recorded):
    dataset = load_dataset(CONFIG, 0, PriorTraining(resumed=True, recorded=recorded))
    return len(dataset.valid), len(dataset.test)


def with_test(test):
    return {"train": Stream(lambda: MIXED, offset=N), "test": test}


def test_a_stream_with_a_length_is_scored_whole_unless_the_run_has_begun_otherwise(load_custom):
    dataset = load_custom(with_test(Sized(by_class)))
    assert numbers(dataset, "test") == list(range(N))
    assert sizes_when_resumed(dataset.metadata()) == (25, N)
    assert sizes_when_resumed({}) == (25, 250)


@pytest.mark.parametrize(("order", "classes"), [(by_class, 3), (by_class, 4), (by_class, 100), (buffered, 15)])
def test_the_beginning_of_a_sorted_stream_is_not_scored(load_custom, order, classes):
    with pytest.raises(ConfigError, match=r"sorted by class.*data\.validation"):
        load_custom(Stream(order, classes), task="classification")
    assert sizes_when_resumed({}) == (20, 50)
    with pytest.raises(ConfigError, match=r"sorted by class.*evaluation\.samples"):
        load_custom(with_test(Stream(order, classes)), task="classification")
    config = CustomData(name="mine:load", task="classification")
    dataset = load_dataset(config, 0, limits=ReadLimits(evaluation_samples=N))
    assert sorted(numbers(dataset, "test")) == list(range(N))


@pytest.mark.parametrize("classes", [1, 2, 100, N])
def test_a_mixed_stream_is_taken_with_any_number_of_classes(load_custom, classes):
    assert len(load_custom(Stream(lambda: MIXED, classes), task="classification").test) == 50
    dataset = load_custom(with_test(Stream(lambda: MIXED, classes)), task="classification")
    assert numbers(dataset, "test") == MIXED[:250]


@pytest.mark.parametrize("kind", [Stream, Sized])
@pytest.mark.parametrize("noise", [lambda: random.random() / 2, lambda: random.choice([0, 0.5])], ids=["all", "half"])
def test_a_long_stream_that_shuffles_and_augments_is_refused(load_custom, kind, noise):
    with pytest.raises(ConfigError, match=r"both shuffles and augments.*data\.overlap: allow"):
        load_custom(kind(shuffled, noise=noise))
    allowed = load_custom(kind(shuffled, noise=noise), overlap="allow")
    resumed = load_dataset(CONFIG, 0, PriorTraining(resumed=True, recorded=allowed.metadata()))
    assert resumed.fingerprint() == allowed.fingerprint()


@pytest.mark.parametrize(
    "stream", [Sized(shuffled), Sized(lambda: MIXED, noise=lambda: random.random() / 2)], ids=["shuffles", "augments"]
)
def test_a_long_stream_that_does_only_one_trains_on_all_other_samples(load_custom, stream):
    dataset = load_custom(stream)
    held = numbers(dataset, "valid") + numbers(dataset, "test")
    assert len(held) >= 20
    assert set(numbers(dataset, "train")) == set(range(N)) - set(held)
