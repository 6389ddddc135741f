"""No run or evaluation scores what a loaded model, or one of a large Dataset, has trained on."""

import io
import shutil
from copy import deepcopy
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import Dataset, Subset

import structlearn
from structlearn import ConfigError, methods
from structlearn.hpc.data import sample_probes
from structlearn.hpc.data.sample_history import SampleRole
from structlearn.hpc.data.trees import pair_samples, tree_samples
from structlearn.hpc.methods.pretrained.data_inheritance import load_history

pytestmark = pytest.mark.cpu

N = 400
X = torch.randn(2 * N, 4, generator=torch.Generator().manual_seed(0))
Y = torch.arange(2 * N) % 2
DATA = X[:N], Y[:N]


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def net():
    return nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 2))


def train(run_dir, model, data=DATA, **keys):
    """Train a run, and return the rows of its test samples."""
    keys = {"optimizer": "sgd", "epochs": 1, "batch_size": 100, "progress": "none"} | keys
    structlearn.train(run_dir=run_dir, model=model, data=data, **keys)
    history = load_history(Path(run_dir))
    return np.flatnonzero(history.roles[: history.count] == SampleRole.TEST).tolist()


def test_a_loaded_model_keeps_its_split_as_a_copy_in_parts_and_as_a_teacher():
    tested = train("private_name", net())
    loaded = structlearn.load("private_name")
    shutil.rmtree("private_name")
    assert train("scratch", net(), seed=1) != tested
    assert train("copy", deepcopy(loaded), seed=1) == tested
    assert train("parts", nn.Sequential(*loaded[:2], nn.Linear(8, 2)), seed=1) == tested
    assert train("student", net(), seed=1, regularizers=[methods.distill(teacher=loaded)]) == tested
    assert train("chain", structlearn.load("copy"), seed=2) == tested
    assert structlearn.evaluate("copy")["test_samples"] == len(tested)

    torch.save(loaded, file := io.BytesIO())
    assert b"private_name" not in file.getvalue()
    assert b"model_origin" not in file.getvalue()
    assert loaded.state_dict().keys() == net().state_dict().keys()
    torch.testing.assert_close(torch.export.export(loaded, (X,)).module()(X), loaded(X))


def load_first():
    return structlearn.load("first")


def test_a_function_that_loads_a_model_is_refused_on_its_training_samples():
    tested = train("first", net())
    with pytest.raises(ConfigError, match=r"set model\.weights to that folder"):
        train("model", load_first, seed=1)
    with pytest.raises(ConfigError, match=r"set regularizers\.0\.teacher to that folder"):
        train("student", net(), seed=1, regularizers=[{"name": "distill", "teacher": f"{__name__}:load_first"}])
    assert train("weights", {"name": load_first, "weights": "first"}, seed=1) == tested
    assert len(train("other", load_first, (X[N:], Y[N:]), seed=1)) == len(tested)


class Pairs(Dataset):
    def __init__(self, rows):
        self.rows = list(rows)

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return X[self.rows[index]], Y[self.rows[index]]


class Dicts(Pairs):
    def __getitem__(self, index):
        return dict(zip(("input", "labels"), super().__getitem__(index), strict=True))


@pytest.mark.parametrize("kind", [Pairs, Dicts])
def test_a_large_dataset_whose_indices_have_changed_is_refused(kind, monkeypatch):
    for module in (pair_samples, tree_samples):
        monkeypatch.setattr(module, "MAX_HASHED_SAMPLES", 300)
    monkeypatch.setattr(sample_probes, "PROBED_SAMPLES", 64)
    whole, weights = kind(range(N)), {"name": net(), "weights": "first"}
    tested, cleaned = train("first", net(), whole), [row for row in range(N) if row % 100 != 5]
    for name, rows in {"cleaned": cleaned, "without the first": range(1, N), "small": range(100, 300)}.items():
        with pytest.raises(ConfigError, match=r"first was trained on samples.*data\.overlap: allow"):
            train(name, weights, kind(rows), seed=1)
        with pytest.raises(ConfigError, match=r"were trained on.*data\.overlap: allow"):
            structlearn.evaluate("first", kind(rows))
    assert structlearn.evaluate("first", {"name": kind(range(200)), "overlap": "allow"})["test_samples"] == 200

    assert structlearn.evaluate("first", kind(range(N, 2 * N)))["test_samples"] == N
    assert {cleaned[row] for row in train("subset", weights, Subset(whole, cleaned), seed=1)} <= set(tested)
    assert [row for row in train("grown", weights, kind(range(N + 50)), seed=1) if row < N] == tested
    assert len(train("other", weights, kind(range(N, 2 * N)), seed=1)) == len(tested)
