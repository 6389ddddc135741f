"""Data that augment or shuffle with a generator of their own, as albumentations, MONAI and WebDataset do."""

import json
import random
from dataclasses import asdict
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import IterableDataset

import structlearn
from structlearn import ConfigError, RunError
from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data import build_loader
from structlearn.hpc.data.sample_identity import DataIdentity
from structlearn.hpc.data.trees.stream_search import NOT_FOUND_NOTE
from structlearn.hpc.run_folder import SAMPLES_FILE
from structlearn.hpc.run_warnings import read_warnings_and_notes

pytestmark = pytest.mark.cpu


class Photos:
    """Each sample is mirrored with the probability `flips`, by a generator that the run does not find."""

    def __init__(self, count=40, *, flips=0.5, seed=None, form=tuple, shift=0.0, first_class=0, width=4):
        self.images = np.random.default_rng(count).random((count, width), "f4") + np.float32(shift)
        self.targets = [(first_class + number) % 2 for number in range(count)]
        self.flips, self.draws, self.form = flips, iter(random.Random(seed).random, None), form

    def __len__(self):
        return len(self.images)

    def __getitem__(self, number):
        image = self.images[number, :: -1 if next(self.draws) < self.flips else 1].copy()
        return (image, self.targets[number]) if self.form is tuple else {"x": image, "labels": self.targets[number]}


class Shuffled(IterableDataset):
    def __init__(self, count=200, *, first=0, noise=0.0, shuffles=True, seed=None):
        self.numbers, self.noise, self.shuffles = range(first, first + count), noise, shuffles
        self.generator = random.Random(seed)

    def __iter__(self):
        for number in self.generator.sample(self.numbers, len(self.numbers)) if self.shuffles else self.numbers:
            yield torch.tensor([number / 256, self.noise * self.generator.random(), 0, 0]), number % 2


class Net(nn.Module):
    def __init__(self, outputs=2, activation=torch.relu):
        super().__init__()
        self.hidden, self.head, self.activation = nn.Linear(4, 8), nn.Linear(8, outputs), activation

    def forward(self, x):
        return self.head(self.activation(self.hidden(x)))


def splits(**keys):
    form = keys.get("form", tuple)
    return {"train": Photos(**keys), "valid": Photos(20, flips=0, form=form), "test": Photos(22, flips=0, form=form)}


def identity(dataset):
    return DataIdentity(**json.loads(json.dumps(asdict(DataIdentity.from_dataset(dataset)))))


def is_recognized(first, later):
    return identity(first).recognize(later).fingerprint() == first.fingerprint()


def train(data, epochs, **keys):
    keys = {"model": Net(), "optimizer": "sgd", "run_dir": "run", "progress": "none", "batch_size": 8} | keys
    return structlearn.train(data=data, epochs=epochs, **keys)


@pytest.fixture(autouse=True)
def _in_empty_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("form", [tuple, dict])
@pytest.mark.parametrize("flips", [0.01, 0.03, 0.5])
def test_other_draws_are_the_same_data_however_rare_the_augmentation(load_custom, form, flips):
    starts = [load_custom(splits(flips=flips, seed=seed, form=form)) for seed in range(5)]
    assert all(is_recognized(first, later) for first in starts for later in starts)


@pytest.mark.parametrize("form", [tuple, dict])
@pytest.mark.parametrize(
    "change",
    [
        lambda form: splits(form=form, count=41),
        lambda form: splits(form=form, first_class=1),
        lambda form: splits(form=form) | {"valid": Photos(20, flips=0, form=form, shift=1)},
        lambda form: {name: Photos(len(part), flips=part.flips, form=form, width=5) for name, part in splits().items()},
    ],
    ids=["number", "classes", "validation", "shape"],
)
def test_a_change_of_what_does_not_vary_is_noticed(load_custom, form, change):
    assert not is_recognized(load_custom(splits(form=form)), load_custom(change(form)))


@pytest.mark.parametrize("form", [tuple, dict])
def test_samples_that_do_not_vary_are_compared_by_their_values(load_custom, form):
    first = load_custom(splits(flips=0, form=form))
    assert not first.notes
    assert not is_recognized(first, load_custom(splits(flips=0, form=form, shift=1)))


@pytest.mark.parametrize(("before", "after"), [(0, 0.5), (0.5, 0)])
def test_other_inputs_are_noticed_if_only_one_side_varies(load_custom, before, after):
    assert not is_recognized(load_custom(splits(flips=before)), load_custom(splits(flips=after, shift=1)))


def test_two_runs_agree_on_the_fingerprint_and_on_the_keys_of_the_samples(load_custom):
    first, other = load_custom(Photos(100)), load_custom(Photos(100))
    assert first.fingerprint() == other.fingerprint()
    assert np.array_equal(first.valid.sample_keys(), other.valid.sample_keys())
    assert not np.isin(first.valid.sample_keys(), first.train.sample_keys()).any()


def test_a_later_job_takes_the_scaling_of_the_first(load_custom):
    first, later = (load_custom(splits(), normalize="channel") for _ in range(2))
    assert not torch.equal(first.mean, later.mean)
    later = identity(first).recognize(later)
    assert torch.equal(first.mean, later.mean)
    assert torch.equal(first.std, later.std)


def numbers(samples):
    return [round(256 * float(inputs[0])) for inputs, _ in samples]


def test_a_shuffled_stream_keeps_its_held_out_samples_and_never_trains_on_them(load_custom):
    first = load_custom(Shuffled())
    later = identity(first).recognize(load_custom(Shuffled()))
    assert later.fingerprint() == first.fingerprint()
    held = numbers(first.valid.dataset + first.test.dataset)
    assert numbers(later.valid.dataset + later.test.dataset) == held
    loader = build_loader(
        later, CustomData(name="mine:load", batch_size=1), torch.device("cpu"), seed=0, rank=0, world_size=1
    )
    trained = numbers((inputs[0], None) for inputs, _ in loader.epoch_batches(0))
    assert sorted(trained + held) == list(range(200))


@pytest.mark.parametrize("keys", [{}, {"validation": 0.0, "test": 0.0}])
@pytest.mark.parametrize("shuffles", [True, False])
def test_other_samples_in_a_stream_are_noticed(load_custom, keys, shuffles):
    first, later = (load_custom(Shuffled(first=first, shuffles=shuffles), **keys) for first in (0, 200))
    assert not is_recognized(first, later)


def test_an_augmented_stream_is_held_out_by_index_and_says_so(load_custom):
    first, later = (load_custom(Shuffled(noise=1, shuffles=False)) for _ in range(2))
    later = identity(first).recognize(later)
    assert later.fingerprint() == first.fingerprint()
    assert numbers(later.valid.dataset) == numbers(first.valid.dataset)
    assert NOT_FOUND_NOTE in later.notes


def test_a_shuffled_validation_stream_has_one_order_on_all_ranks(load_custom):
    one, other = (load_custom({"train": Shuffled(), "valid": Shuffled(30, first=300)}, test=0.0) for _ in range(2))
    assert numbers(one.valid.dataset) == numbers(other.valid.dataset)
    assert is_recognized(one, other)


@pytest.mark.parametrize(
    "make",
    [splits, lambda: splits(seed=7), lambda: splits(form=dict), Shuffled],
    ids=["pairs", "seeded", "dicts", "stream"],
)
def test_a_run_says_once_that_it_is_not_exact_and_resumes_and_is_evaluated(make):
    train(make(), 1)
    summary = train(make(), 2)
    assert summary["epochs"] == 2
    assert sum("exact" in text for texts in read_warnings_and_notes(Path("run")) for text in texts) == 1
    assert structlearn.evaluate("run", make())["test_loss"] == pytest.approx(summary["test_loss"])


def test_a_resumed_run_still_notices_other_code_and_other_classes():
    train(splits(form=dict), 1)
    with pytest.raises(ConfigError, match="its code has changed"):
        train(splits(form=dict), 2, model=Net(activation=torch.tanh))
    with pytest.raises(ConfigError, match="the samples are not those"):
        train(splits(form=dict, first_class=1), 2)


@pytest.mark.parametrize("is_found", [False, True], ids=["advice", "found"])
def test_the_advice_or_a_generator_that_is_found_makes_a_resume_exact(is_found):
    own = random.Random()

    class Reseeded(Photos):
        def __getitem__(self, number):
            generator = own if is_found else random.Random(random.getrandbits(32))
            self.draws = iter(generator.random, None)
            return super().__getitem__(number)

    net = Net()
    whole = train(Reseeded(60), 2, model=net, run_dir="whole")
    train(Reseeded(60), 1, model=net)
    assert train(Reseeded(60), 2, model=net)["test_loss"] == whole["test_loss"]
    assert not any("exact" in note for note in read_warnings_and_notes(Path("run"))[1])


def test_a_run_of_an_earlier_version_resumes(monkeypatch):
    with monkeypatch.context() as earlier:
        earlier.setattr("structlearn.hpc.data.dataset_builder.with_checksums", lambda dataset: dataset)
        train(splits(), 1)
    assert "identity" not in np.load(Path("run", SAMPLES_FILE))
    with pytest.raises(RunError, match="the samples are not those"):
        train(splits() | {"valid": Photos(20, flips=0, shift=1)}, 2)
    assert train(splits(), 2)["epochs"] == 2
