"""Copies of a sample are never both trained on and scored. Inputs that are equal by chance are no copies."""

import random
import re

import cv2
import numpy as np
import pytest
import torch
from torch.utils.data import Subset, TensorDataset

from structlearn.hpc.config.sections.data import CustomData, TokenFiles
from structlearn.hpc.config.sections.data_images import CustomImages
from structlearn.hpc.data import PriorTraining, load_dataset, split_overlap, text_overlap
from structlearn.hpc.data.published import token_ids
from structlearn.hpc.data.reading.rng import seeded_global_rngs
from structlearn.hpc.data.sample_hashing import hash_rows
from structlearn.hpc.runtime.errors import ConfigError

RNG = np.random.default_rng(0)
X, Y = RNG.normal(size=(100, 5)).astype(np.float32), RNG.integers(2, size=100)
BEGUN = PriorTraining(resumed=True, recorded={})
FORMS = {
    "arrays": lambda x, y: (x, y),
    "Dataset": lambda x, y: TensorDataset(torch.from_numpy(x), torch.from_numpy(y)),
    "dicts": lambda x, y: [{"x": torch.from_numpy(row), "labels": int(label)} for row, label in zip(x, y, strict=True)],
}


@pytest.fixture
def load(monkeypatch):
    def load_samples(samples, *prior, **keys):
        monkeypatch.setitem(globals(), "made", lambda: samples)
        return load_dataset(CustomData(name=f"{__name__}:made", **keys), 0, *prior)

    return load_samples


def indices(dataset):
    return [index.tolist() for index in dataset.split.indices]


@pytest.mark.parametrize("form", FORMS)
def test_copies_stay_in_one_part_unless_the_run_has_begun_otherwise(load, form):
    samples = FORMS[form](np.tile(X, (3, 1)), np.tile(Y, 3))
    dataset = load(samples)
    assert [len({number % 100 for number in part}) for part in indices(dataset)] == [72, 8, 20]
    assert indices(load(samples, PriorTraining(resumed=True, recorded=dataset.metadata()))) == indices(dataset)
    distinct = FORMS[form](np.concatenate([X, X + 1, X + 2]), np.tile(Y, 3))
    assert indices(load(samples, BEGUN)) == indices(load(distinct))


@pytest.mark.parametrize(
    ("inputs", "has_noise"),
    [(RNG.integers(3, size=(300, 4)), False), (RNG.integers(5, size=(2000, 8)), False), (np.tile(X, (3, 1)), True)],
    ids=["few categories", "rare matches", "repeated measurements"],
)
def test_inputs_that_repeat_without_being_copies_keep_their_split(load, inputs, has_noise):
    assert len(np.unique(inputs, axis=0)) < len(inputs)
    samples = inputs.astype(np.float32), np.arange(len(inputs)) // 7 % 2 if has_noise else inputs[:, 0] % 2
    assert indices(load(samples)) == indices(load(samples, BEGUN))


def test_copies_of_image_files_stay_in_one_part(tmp_path):
    for number in range(30):
        (folder := tmp_path / str(number % 2)).mkdir(exist_ok=True)
        for copy in "ab":
            cv2.imwrite(str(folder / f"{number}{copy}.png"), np.full((8, 8, 3), number, np.uint8))
    dataset = load_dataset(CustomImages(root=str(tmp_path), size=8), 0)
    assert sum(len(set(part.sample_keys())) for part in dataset.parts().values()) == 30


@pytest.mark.parametrize(
    ("train", "test", "left"),
    [(np.r_[:100, :50], np.r_[70:100], 120), (np.r_[:51], np.r_[50:100], 50)],
    ids=["oversampled", "one sample"],
)
def test_training_leaves_out_the_samples_of_a_given_test_split(load, train, test, left):
    parts = {"train": (X[train], Y[train]), "test": (X[test], Y[test])}
    dataset = load(parts, validation=0.0)
    assert len(dataset.train) == left
    assert len(load(parts, PriorTraining(resumed=True, recorded=dataset.metadata()), validation=0.0).train) == left
    assert len(load(parts, BEGUN, validation=0.0).train) == len(train)


class Large:
    """More samples than a run reads at every start. Those with the same `sources` are copies."""

    def __init__(self, sources, form=tuple):
        self.sources, self.form, self.targets, self.reads = sources, form, sources % 2, 0

    def __len__(self):
        return len(self.sources)

    def __getitem__(self, number):
        self.reads += 1
        inputs, label = torch.tensor([1.0, 0.37]) * float(self.sources[number]) ** 0.5, int(self.targets[number])
        return (inputs, label) if self.form is tuple else {"x": inputs, "labels": label}


@pytest.fixture
def low_limits(monkeypatch):
    for module in ("tree_samples", "pair_samples"):
        monkeypatch.setattr(f"structlearn.hpc.data.trees.{module}.MAX_HASHED_SAMPLES", 300)
    monkeypatch.setattr(split_overlap, "PROBED_SAMPLES", 200)


def sources_of(dataset):
    return [set(part.dataset.sources[part.indices].tolist()) for part in dataset.parts().values()]


@pytest.mark.usefixtures("low_limits")
@pytest.mark.parametrize("form", [tuple, dict])
def test_copies_in_a_large_dataset_stay_in_one_part(load, form):
    samples = Large(np.repeat(np.arange(500), 2), form)
    dataset = load(samples)
    assert sum(map(len, sources_of(dataset))) == 500
    assert indices(load(samples, PriorTraining(resumed=True, recorded=dataset.metadata()))) == indices(dataset)
    assert sum(map(len, sources_of(load(samples, BEGUN)))) > 500


@pytest.mark.usefixtures("low_limits")
@pytest.mark.parametrize("form", [tuple, dict])
def test_a_large_dataset_does_not_train_on_a_given_test_split(load, form):
    parts = {"train": Large(np.arange(1000), form), "test": Large(np.arange(900, 1100), form)}
    dataset = load(parts, validation=0.0)
    assert sources_of(dataset)[0] == set(range(900))
    assert len(load(parts, PriorTraining(resumed=True, recorded=dataset.metadata()), validation=0.0).train) == 900


@pytest.mark.usefixtures("low_limits")
def test_a_large_dataset_without_copies_is_only_probed(load):
    load(samples := Large(np.arange(5000)))
    assert samples.reads < 1000


class Small:
    """Pairs of which those that `draws` selects add a random number to their input."""

    def __init__(self, convert, draws, draw):
        self.convert, self.draws, self.draw = convert, draws, draw

    def __len__(self):
        return len(X)

    def __getitem__(self, number):
        return self.convert(X[number] + (self.draw() if self.draws(number) else 0)), Y[number]


@pytest.mark.parametrize("converts", [False, True])
@pytest.mark.parametrize(
    "samples",
    [
        Small(torch.from_numpy, lambda _: False, None),
        Small(np.float64, lambda number: number % 7 == 3, lambda: torch.rand(()).item()),
        Small(np.ndarray.tolist, lambda number: number > 50, np.random.rand),
        Small(torch.from_numpy, lambda _: True, random.random),
    ],
    ids=["no draws", "rare in torch", "late in numpy", "always in Python"],
)
def test_samples_that_are_read_together_have_the_stored_keys_of_single_ones(load, samples, converts):
    part, alone = load(samples, convert_inputs=converts, test=0.0, validation=0.0).train, []
    for number in range(len(samples)):
        with seeded_global_rngs(0):
            alone.append(torch.as_tensor(samples[number][0]).float())
    assert np.array_equal(part.hash_inputs(), hash_rows(torch.stack(alone)))


def test_subsets_of_one_dataset_do_not_share_copies(load):
    whole = FORMS["Dataset"](np.concatenate([X, X[:30]]), np.concatenate([Y, Y[:30]]))
    dataset = load({"train": Subset(whole, range(100)), "test": Subset(whole, range(100, 130))}, validation=0.0)
    assert indices(dataset)[0] == list(range(30, 100))


@pytest.mark.parametrize("is_large", [False, True])
def test_a_test_text_that_was_left_in_the_training_text_is_refused(is_large, tmp_path, monkeypatch):
    if is_large:
        monkeypatch.setattr(token_ids, "MAX_SMALL_TOKENS", 100)
        monkeypatch.setattr(text_overlap, "_LARGE_END_TOKENS", 600)
    ids = np.random.default_rng(0).integers(60, size=9000, dtype=np.uint16)
    for name, piece in {"train": ids[:6000], "val": ids[6000:7000], "test": ids[7000:]}.items():
        np.save(tmp_path / f"{name}.npy", piece)
    config = TokenFiles(root=str(tmp_path), length=20)
    load_dataset(config, 0)
    np.save(tmp_path / "test.npy", ids[4003:6000])
    with pytest.raises(ConfigError, match="of the test text"):
        load_dataset(config, 0)
    assert len(load_dataset(config, 0, BEGUN).test) == 99
    if not is_large:
        np.save(tmp_path / "test.npy", ids[5200:6000].tolist() + ids[7000:8200].tolist())  # 40 %
        with pytest.raises(ConfigError, match="of the test text"):
            load_dataset(config, 0)
        np.save(tmp_path / "test.npy", ids[5700:6000].tolist() + ids[7000:8700].tolist())  # 15 %
        (share,) = re.findall(r"has (\d+)% of some passages", " ".join(load_dataset(config, 0).notes))
        assert int(share) == pytest.approx(15, abs=5)
