"""A drawn split keeps the samples of a declared group on one side."""

import numpy as np
import pandas as pd
import pytest
import torch
from torch.utils.data import ConcatDataset, Dataset, IterableDataset, Subset, TensorDataset

from structlearn import train
from structlearn.hpc.config.sections.data import Columns, CustomData, Tabular
from structlearn.hpc.data import PriorTraining, load_dataset
from structlearn.hpc.data.prior_training import PretrainedData
from structlearn.hpc.data.sample_history import SampleHistory
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.trained.predictions import predict
from structlearn.hpc.trained.score_samples import evaluate

RNG = np.random.default_rng(0)
X, Y = RNG.normal(size=(120, 3)).astype(np.float32), RNG.integers(2, size=120)
IDS = RNG.permutation(np.arange(120) // 6)


class Pairs(Dataset):
    def __init__(self, groups, inputs=X, targets=Y) -> None:
        self.groups, self.inputs, self.labels = groups, inputs, targets

    def __len__(self) -> int:
        return len(self.inputs)

    def __getitem__(self, index):
        return self.inputs[index], self.labels[index]


class Dicts(Pairs):
    def __getitem__(self, index):
        return {"x": self.inputs[index], "labels": self.labels[index]}


class Stream(IterableDataset):
    groups = IDS

    def __iter__(self):
        return zip(X, Y, strict=True)


def tensors():
    dataset = TensorDataset(torch.from_numpy(X), torch.from_numpy(Y))
    dataset.groups = torch.from_numpy(IDS)
    return dataset


@pytest.fixture
def load(monkeypatch):
    def load_samples(samples, *prior, seed=0, **keys):
        monkeypatch.setitem(globals(), "made", lambda: samples)
        return load_dataset(CustomData(name=f"{__name__}:made", **keys), seed, *prior)

    return load_samples


def indices(dataset):
    return [index.tolist() for index in dataset.split.indices]


def groups_in(dataset, ids=IDS):
    parts = [set(ids[index].tolist()) for index in dataset.split.indices]
    assert sum(map(len, parts)) == len(set().union(*parts)), "a group is in two parts"
    return parts


def as_weights(dataset):
    return PriorTraining(PretrainedData("first", dataset.metadata(), SampleHistory.from_dataset(dataset)))


FORMS = {
    "pairs": (lambda: Pairs(IDS), IDS),
    "texts": (lambda: Dicts([f"run {each}" for each in IDS]), IDS),
    "TensorDataset": (tensors, IDS),
    "Subset": (lambda: Subset(Pairs(IDS), range(119, -1, -1)), IDS[::-1]),
    "ConcatDataset": (lambda: ConcatDataset([Pairs(IDS[:50], X[:50]), Pairs(list(IDS[50:]), X[50:])]), IDS),
}


@pytest.mark.parametrize("form", FORMS)
def test_the_fractions_count_whole_groups(load, form):
    make, ids = FORMS[form]
    dataset = load(make())
    assert list(map(len, groups_in(dataset, ids))) == [14, 2, 4]
    assert list(map(len, dataset.parts().values())) == [84, 12, 24]


def test_each_sample_of_a_member_without_ids_is_a_group(load):
    dataset = load(ConcatDataset([Pairs(["a"] * 21, X[:21]), Pairs(None, X[21:])]))
    assert list(map(len, groups_in(dataset, np.r_[np.zeros(21), 1:100]))) == [72, 8, 20]


def test_a_begun_run_keeps_its_split(load):
    dataset = load(Pairs(IDS))
    assert indices(load(Pairs(IDS), PriorTraining(resumed=True, recorded=dataset.metadata()))) == indices(dataset)
    before = PriorTraining(resumed=True, recorded={})
    assert indices(load(Pairs(IDS), before)) == indices(load(Pairs(7), before)) == indices(load(Pairs(None)))


@pytest.mark.parametrize("seed", range(3))
def test_groups_with_a_rare_class_are_stratified(load, seed):
    targets = np.zeros(120, np.int64)
    targets[np.unique(IDS, return_index=True)[1][:5]] = 1
    dataset = load(Pairs(IDS, targets=targets), seed=seed, validation=0.25)
    assert [targets[index].sum() for index in dataset.split.indices] == [3, 1, 1]


def test_each_part_needs_one_group_whatever_the_fractions(load):
    ids = np.r_[np.zeros(110), np.ones(5), np.full(5, 2)]
    assert list(map(len, groups_in(load(Pairs(ids), test=0.9), ids))) == [1, 1, 1]
    with pytest.raises(ConfigError, match=r"in 2 groups.*at least 3"):
        load(Pairs(IDS % 2))
    assert list(map(len, groups_in(load(Pairs(IDS % 2), test=0.0), IDS % 2))) == [1, 1, 0]


@pytest.mark.parametrize(
    ("dataset", "message"),
    [
        (Pairs(range(20)), r"shape \(20,\).*120 samples"),
        (Pairs({"a": 1}), "type dict"),
        (Pairs([*IDS[:-1], None]), "no id for sample 119"),
        (Stream(), "stream"),
    ],
)
def test_other_values_are_refused_if_a_split_is_drawn(load, dataset, message):
    with pytest.raises(ConfigError, match=message):
        load(dataset)
    assert not len(load(dataset, test=0.0, validation=0.0).test)


def test_a_sample_that_all_groups_have_is_only_in_the_test_split(load):
    inputs, targets, first = X.copy(), Y.copy(), np.unique(IDS, return_index=True)[1]
    inputs[first], targets[first] = 0.5, 0
    dataset = load(Pairs(IDS, inputs, targets))
    assert list(map(len, groups_in(dataset))) == [14, 2, 4]
    assert [np.isin(index, first).sum() for index in dataset.split.indices] == [0, 0, 4]


def test_new_samples_of_a_group_that_the_weights_know_take_its_side(load):
    first = load(Pairs(IDS[:100], X[:100]))
    assert groups_in(load(Pairs(IDS), as_weights(first), seed=1)) == groups_in(first)
    with pytest.raises(ConfigError, match=r"data\.overlap"):  # these weights have seen a part of each group
        load(Pairs(IDS), as_weights(load(Pairs(None))))


@pytest.fixture
def table(tmp_path):
    frame = pd.DataFrame(X, columns=list("abc")).assign(y=Y, patient=IDS + 2**60)
    frame.to_csv(tmp_path / "rows.csv", index=False)
    return frame


def test_the_group_column_of_a_table_is_neither_input_nor_target(tmp_path, table):
    table.astype({"y": object}).assign(y=[None] * 3 + list(Y[3:])).to_csv(tmp_path / "rows.csv", index=False)
    config = Tabular(root=str(tmp_path / "rows.csv"), columns=Columns(group="patient"), unlabelled="drop")
    dataset = load_dataset(config, 0)
    assert dataset.details["columns"] == ["a", "b", "c"]
    assert list(map(len, groups_in(dataset, IDS[3:]))) == [14, 2, 4]


def test_a_group_column_must_exist_and_be_complete(tmp_path, table):
    table.assign(patient=["p", "q", None, "r"] * 30).to_csv(tmp_path / "rows.csv", index=False)
    with pytest.raises(ConfigError, match=r"data\.columns\.group.*no column 'ward'"):
        load_dataset(Tabular(root=str(tmp_path / "rows.csv"), columns=Columns(group="ward")), 0)
    with pytest.raises(RunError, match=r"line 4.*data\.columns\.group"):
        load_dataset(Tabular(root=str(tmp_path / "rows.csv"), columns=Columns(group="patient")), 0)


def test_a_trained_model_is_scored_on_its_groups_and_needs_none_for_other_rows(tmp_path, table):
    data = {"name": "tabular", "root": str(tmp_path / "rows.csv"), "columns": {"group": "patient"}}
    run_dir = tmp_path / "run"
    train(data=data, model={"name": "mlp", "widths": [4]}, optimizer="sgd", epochs=1, run_dir=str(run_dir))
    table.drop(columns="patient").assign(a=table.a + 1).to_csv(tmp_path / "new.csv", index=False)
    assert evaluate(run_dir)["test_samples"] == 24
    assert evaluate(run_dir, {"root": str(tmp_path / "new.csv")})["test_samples"] == 120
    for name in ("new.csv", "rows.csv"):
        assert len(predict(run_dir, tmp_path / name)["sample"]) == 120
