"""Held-out samples do not come back in training, however the user has split them off."""

import random
from itertools import islice

import pytest
import torch
from devices import DEVICE
from torch.utils.data import IterableDataset, Subset, random_split

from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data import PriorTraining, ReadLimits, build_loader, load_dataset
from structlearn.hpc.data.prior_training import PretrainedData
from structlearn.hpc.data.sample_history import SampleHistory
from structlearn.hpc.runtime.errors import ConfigError

N = 120
X, Y = torch.arange(float(N))[:, None], torch.arange(N) % 2


def loader(dataset, batch_size=10, rank=0, world_size=1):
    config = CustomData(name="mine:load", batch_size=batch_size)
    return build_loader(dataset, config, DEVICE, seed=0, rank=rank, world_size=world_size)


def numbers(batches, limit=None):
    """Return which samples are in some batches. An augmentation adds less than 1 to a sample's number."""
    inputs = (batch["x"] if isinstance(batch, dict) else batch[0] for batch in islice(batches, limit))
    return [int(value) for batch in inputs for value in batch.flatten().tolist()]


def held_and_trained(dataset):
    batches = loader(dataset)
    held = {number for part in ("valid", "test") for number in numbers(batches.evaluation_batches(part))}
    return held, numbers(batches.training_batches(0), 40)


def hugging_face(shards=1):
    datasets = pytest.importorskip("datasets")
    return datasets.Dataset.from_dict({"x": X.tolist(), "labels": Y.tolist()}).to_iterable_dataset(shards)


def take_and_skip(stream, finish=lambda train: train):
    return {"valid": stream.take(20), "test": stream.skip(20).take(20), "train": finish(stream.skip(40))}


def by_position(stream):
    def keep(remainders):
        return stream.filter(lambda _, index: index % 6 in remainders, with_indices=True)

    return {"valid": keep({0}), "test": keep({1}), "train": keep({2, 3, 4, 5})}


def interleaved():
    halves = [hugging_face(2).shard(2, index) for index in (0, 1)]
    return pytest.importorskip("datasets").interleave_datasets(halves, [0.5, 0.5], seed=0)


def by_shards(stream):
    return {name: stream.shard(3, index) for index, name in enumerate(["train", "valid", "test"])}


def augment(sample):
    return {"x": [sample["x"][0] + random.random() / 2]}


class Cut(IterableDataset):
    """A piece of a permutation that is drawn anew in each pass."""

    def __init__(self, start=0, stop=N, *, by_epoch, noise=lambda: 0):
        self.piece, self.by_epoch, self.noise, self.epoch = slice(start, stop), by_epoch, noise, 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def order(self):
        generator = torch.Generator().manual_seed(self.epoch) if self.by_epoch else None
        return torch.randperm(N, generator=generator)[self.piece]

    def __iter__(self):
        return ({"x": X[index] + self.noise(), "labels": Y[index]} for index in self.order())


class Unshuffled(Cut):
    def order(self):
        return range(N)[self.piece]


def cuts(noise=lambda: 0, **keys):
    return {"valid": Cut(0, 20, **keys), "test": Cut(20, 40, **keys), "train": Cut(40, noise=noise, **keys)}


def always():
    return random.random() / 2


def sometimes():
    return random.choice([0, 0.5])


class OnlyFirstEpoch(Cut):
    """Behaves as a stream with `skip` does under datasets 5.0."""

    def __iter__(self):
        if self.epoch:
            raise pytest.importorskip("datasets.iterable_dataset").DataSourcesShufflingDisallowed
        return super().__iter__()


STREAMS = {
    "later epochs are refused": lambda: cuts(by_epoch=True) | {"train": OnlyFirstEpoch(40, by_epoch=True)},
    "a part refuses later epochs": lambda: cuts(by_epoch=True) | {"valid": OnlyFirstEpoch(0, 20, by_epoch=True)},
    "shuffle, then take and skip": lambda: take_and_skip(hugging_face().shuffle(seed=0)),
    "several shards": lambda: take_and_skip(hugging_face(6).shuffle(seed=0, buffer_size=10)),
    "take and skip, then shuffle": lambda: take_and_skip(hugging_face(6), lambda train: train.shuffle(seed=0)),
    "augmented": lambda: take_and_skip(hugging_face().shuffle(seed=0), lambda train: train.map(augment)),
    "filter by position": lambda: by_position(hugging_face(8)),
    "interleave": lambda: take_and_skip(interleaved()),
    "shard": lambda: by_shards(hugging_face(6).shuffle(seed=0, max_buffer_input_shards=1)),
    "lists are held out": lambda: {
        name: part if name == "train" else list(part)
        for name, part in take_and_skip(hugging_face().shuffle(seed=0)).items()
    },
    "only a test part": lambda: {"test": Cut(0, 20, by_epoch=True), "train": Cut(20, by_epoch=True, noise=sometimes)},
    "no skip": lambda: cuts(by_epoch=True) | {"train": Cut(by_epoch=True)},
    "set_epoch": lambda: cuts(by_epoch=True),
    "set_epoch, augmented": lambda: cuts(sometimes, by_epoch=True),
    "global generator": lambda: cuts(by_epoch=False),
    "one stream, global generator": lambda: Cut(by_epoch=False),
    "one stream, set_epoch, augmented": lambda: Cut(by_epoch=True, noise=always),
    "one stream, set_epoch, partly augmented": lambda: Cut(by_epoch=True, noise=sometimes),
}


@pytest.mark.parametrize("name", STREAMS)
def test_a_stream_is_reshuffled_but_never_trains_on_held_out_samples(load_custom, name):
    dataset = load_custom(STREAMS[name])
    held, trained = held_and_trained(dataset)
    if name.startswith("one stream") and name.endswith("augmented"):
        assert (len(held), len(dataset.test)) == (10, 0)
    else:
        assert len(held) >= 30
    assert held.isdisjoint(trained)
    assert len(set(trained)) >= 40
    again = trained.index(trained[0], 1)
    assert trained[:10] != trained[again : again + 10]


def test_changed_copies_of_held_out_samples_are_skipped_by_their_index(load_custom):
    held, trained = held_and_trained(load_custom(Unshuffled(by_epoch=False, noise=sometimes)))
    assert sorted(held | set(trained)) == list(range(N))
    assert held.isdisjoint(trained)


@pytest.mark.parametrize("name", ["set_epoch", "global generator"])
def test_a_guarded_stream_resumes_on_other_ranks(load_custom, name):
    whole = loader(load_custom(STREAMS[name]))
    before = numbers(whole.training_batches(0), 13)
    state, expected = whole.state_dict(13), numbers(whole.training_batches(13), 12)
    ranks = [loader(load_custom(STREAMS[name]), 5, rank, 2) for rank in (0, 1)]
    for rank in ranks:
        rank.load_state_dict(state, 13)
    feeds = [rank.training_batches(13) for rank in ranks]
    assert len(before) == 130
    assert [number for _ in range(12) for feed in feeds for number in numbers(feed, 1)] == expected


class Packed(IterableDataset):
    """Joins the samples of a stream in fours, so that no block of one pass occurs in another."""

    def __init__(self, stream):
        self.stream, self.set_epoch = stream, stream.set_epoch

    def __iter__(self):
        return ({"x": torch.tensor(block["x"])} for block in self.stream.iter(4))


def test_packed_streams_are_guarded_however_few_blocks_are_scored(user_module):
    parts = take_and_skip(hugging_face().shuffle(seed=0))
    user_module.load = lambda: {name: Packed(part) for name, part in parts.items()}
    dataset = load_dataset(CustomData(name="mine:load"), 0, limits=ReadLimits(evaluation_samples=3))
    held, trained = held_and_trained(dataset)
    assert (len(held), len(set(trained))) == (24, 80)
    assert held.isdisjoint(trained)


class Generated(Cut):
    def __iter__(self):
        draws = random.Random(f"{self.piece} {self.epoch}")
        return ({"x": torch.tensor([1e6 * draws.random()]), "labels": index % 2} for index in range(30))


class FourSamples(Cut):
    def order(self):
        return torch.randint(4, (40,))


@pytest.mark.parametrize(
    ("kind", "distinct"), [(Generated, [2 * 30, 400]), (FourSamples, [4, 4]), (Unshuffled, [2 * 40, 40])]
)
def test_streams_without_a_leak_lose_no_sample(load_custom, kind, distinct):
    parts = {
        name: kind(start, start + 40, by_epoch=True) for name, start in (("train", 0), ("valid", 40), ("test", 80))
    }
    dataset = load_custom(parts)
    assert dataset.notes == ()
    assert [len(set(each)) for each in held_and_trained(dataset)] == distinct


class Subsample(Cut):
    """Each epoch has other samples of the stream's own piece, in a random order."""

    def order(self):
        rows = random.Random(self.epoch).sample(range(N)[self.piece], 20)
        return random.sample(rows, 20)


@pytest.mark.parametrize("with_valid", [False, True])
def test_a_stream_with_other_samples_in_each_epoch_keeps_them(load_custom, with_valid):
    valid = Subsample(80, by_epoch=True) if with_valid else None
    held, trained = held_and_trained(load_custom({"train": Subsample(0, 80, by_epoch=True), "valid": valid}))
    assert held.isdisjoint(trained)
    assert len(set(trained)) > 60


@pytest.mark.parametrize(
    "make",
    [
        lambda: dict.fromkeys(["train", "valid"], Cut(by_epoch=True)),
        lambda: Cut(by_epoch=False, noise=always),
        lambda: Cut(by_epoch=False, noise=sometimes),
        lambda: dict.fromkeys(["train", "valid"], (X, Y)),
        lambda: dict.fromkeys(["train", "valid"], Pairs()),
        lambda: {"train": Pairs(), "valid": Pairs()},
    ],
)
def test_a_leak_that_cannot_be_prevented_is_refused_unless_it_is_allowed_or_the_run_has_begun(load_custom, make):
    with pytest.raises(ConfigError, match=r"data\.overlap: allow"):
        load_custom(make)
    allowed = load_custom(make, overlap="allow")
    resumed = load_dataset(CustomData(name="mine:load"), 0, PriorTraining(resumed=True, recorded=allowed.metadata()))
    assert resumed.fingerprint() == allowed.fingerprint()


def test_a_leak_that_cannot_be_seen_is_reported(load_custom):
    assert "the scores are too good" in "".join(load_custom(cuts(always, by_epoch=False)).notes)


def test_parts_with_the_same_inputs_and_other_targets_are_trained_on(load_custom):
    assert len(load_custom({"train": (X, Y), "test": (X, 1 - Y)}, validation=0.0).train) == N


def test_a_stream_holds_out_what_its_teacher_did_and_no_more(load_custom):
    first = load_custom(Unshuffled(by_epoch=False))
    about = first.metadata()
    about["split"]["settings"] = {"test": 0.2, "validation": 0.1}
    prior = PriorTraining(teachers=(PretrainedData("first", about, SampleHistory.from_dataset(first)),))
    assert held_and_trained(load_dataset(CustomData(name="mine:load"), 1, prior))[0] == held_and_trained(first)[0]
    with pytest.raises(ConfigError, match="first was trained on samples"):
        load_dataset(CustomData(name="mine:load", test=0.4), 1, prior)


class Pairs:
    def __init__(self, rows=range(N), sample=lambda index: (X[index], Y[index])):
        self.rows, self.sample = rows, sample

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return self.sample(self.rows[index])


def as_dict(index):
    return {"x": X[index], "labels": Y[index]}


def flipped(index):
    return X[index] + torch.randint(2, ()) / 2, Y[index]


def overlapping(cut):
    return {"train": cut(range(100)), "valid": cut(range(80, 110)), "test": cut(range(110, N))}


PAIRS, DICTS = Pairs(), Pairs(sample=as_dict)
CUTS = {
    "Subsets of pairs": lambda rows: Subset(PAIRS, rows),
    "Subsets of dicts": lambda rows: Subset(DICTS, rows),
    "Subsets of two copies": lambda rows: Subset(Pairs(), rows),
    "Subsets of two copies, one augmented": lambda rows: Subset(Pairs() if rows[0] else Pairs(sample=flipped), rows),
    "datasets of their own": Pairs,
    "datasets of dicts": lambda rows: Pairs(rows, as_dict),
    "arrays": lambda rows: (X[rows], Y[rows]),
    "columns": as_dict,
}


@pytest.mark.parametrize("name", CUTS)
def test_overlapping_parts_train_on_the_other_samples(load_custom, name):
    dataset = load_custom(overlapping(CUTS[name]))
    assert sorted(numbers(loader(dataset).epoch_batches(0))) == list(range(80))
    assert "20 of the 100 training samples are also in 'valid'; they are not trained on" in dataset.notes[0]


def test_generated_and_disjoint_datasets_lose_no_sample(load_custom):
    generated = overlapping(lambda rows: Pairs(rows, lambda index: {"x": torch.rand(2), "labels": index % 2}))
    assert len(load_custom(generated).train) == 100
    others = Pairs(sample=lambda index: (X[index] + N, Y[index]))
    parts = {"train": Subset(Pairs(), range(90)), "test": Subset(others, range(30))}
    assert len(load_custom(parts, validation=0.0).train) == 90


def augmented_subsets():
    whole = Pairs(sample=flipped)
    return {"train": Subset(whole, range(100)), "test": Subset(whole, range(100, N))}


@pytest.mark.parametrize(
    ("make", "now", "before"),
    [
        (lambda: overlapping(Pairs), [80, 30, 10], [100, 30, 10]),
        (lambda: Pairs(sample=flipped), [108, 12, 0], [86, 10, 24]),
        (augmented_subsets, [90, 10, 0], [90, 10, 20]),
        (lambda: Unshuffled(by_epoch=False, noise=always), [110, 10, 0], [86, 10, 24]),
        (lambda: {"train": Pairs(range(100), flipped), "test": Pairs(range(100, N))}, [90, 10, 20], [90, 10, 20]),
    ],
    ids=["overlap", "one augmented Dataset", "its Subsets", "one augmented stream", "a plain test split"],
)
def test_a_begun_run_keeps_the_splits_that_it_has_recorded(load_custom, make, now, before):
    def sizes(recorded):
        dataset = load_dataset(CustomData(name="mine:load"), 0, PriorTraining(resumed=True, recorded=recorded))
        return list(map(len, dataset.parts().values()))

    new = load_custom(make)
    assert list(map(len, new.parts().values())) == sizes(new.metadata()) == now
    assert sizes({}) == before


def test_inputs_that_are_equal_by_chance_are_trained_on(load_custom):
    dataset = load_custom({"train": (X % 50, Y), "test": (X[:10], Y[:10])}, validation=0.0)
    assert (len(dataset.train), dataset.notes) == (N, ())


def test_an_unseeded_split_is_the_same_in_every_call_or_changes_the_fingerprint(load_custom):
    def split(generator):
        return dict(zip(["train", "valid", "test"], random_split(PAIRS, [80, 20, 20], generator), strict=True))

    first = load_custom(lambda: split(torch.default_generator)).fingerprint()
    torch.rand(1)
    assert load_custom(lambda: split(torch.default_generator)).fingerprint() == first
    assert len({load_custom(split(torch.Generator().manual_seed(seed))).fingerprint() for seed in (1, 2)}) == 2
