"""No run of a study that chooses by results trains or validates on the test samples of another."""

import json

import numpy as np
import pytest
import torch
from torch.utils.data import IterableDataset, TensorDataset, random_split

from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data import PriorTraining, load_dataset
from structlearn.hpc.data.prior_training import PretrainedData
from structlearn.hpc.run_folder import DEFAULTS_FILE
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.file.expansion import load_sweep
from tests.support.study_lab import Lab

ROWS = TensorDataset(torch.arange(100.0)[:, None], torch.arange(100) % 2)
TUNED = {"variants": {"tuned": {"tune": {"optimizer.lr": [0.1, 1]}}, "plain": {}}}
HALVING = {"grid": {"optimizer.lr": [0.1, 1]}, "halving": {"factor": 2, "from_epochs": 1}}
TPE = {"random": {"optimizer.lr": {"uniform": [0.1, 1]}}, "runs": 2, "sampler": "tpe"}


def fixed():
    return ROWS


def shuffled():
    return ROWS[torch.randperm(100)]


def split_at_random():
    return dict(zip(("train", "test"), random_split(ROWS, [80, 20]), strict=True))


class Stream(IterableDataset):
    def __iter__(self):
        return (ROWS[number] for number in range(100))


def expand(path, sweep, **values):
    values = {"run_dir": str(path / "runs"), "optimizer": {"name": "sgd"}, "sweep": {"seeds": 2} | sweep} | values
    (path / "sweep.yaml").write_text(json.dumps(values))
    return [run.config for run in load_sweep(path / "sweep.yaml").runs]


def inputs_of(part):
    if part.is_stream:
        return {float(inputs) for inputs, _ in part.head}
    rows = part.read_samples(np.arange(len(part))) if hasattr(part, "read_samples") else zip(part.inputs)
    return {float(row[0]) for row in rows}


def with_own_test_seed(test_seed=7):
    return ROWS


def test_a_function_keeps_its_own_parameter_of_that_name(tmp_path):
    for config in expand(tmp_path, TUNED, data={"name": f"{__name__}:with_own_test_seed"}):
        assert not config.data.options


@pytest.fixture
def lab(tmp_path, monkeypatch):
    return Lab(tmp_path, monkeypatch)


def frozen_configs(lab):
    return [load_frozen_config(file.parent) for file in lab.folder.path.glob("*/config.yaml")]


def test_the_runs_that_jobs_create_are_tested_on_samples_that_no_trial_has_used(lab):
    lab.send(rates=[0.1], others={"plain": {}})
    lab.finish()
    splits = [load_dataset(config.data, config.seed).split.indices for config in frozen_configs(lab)]
    assert len(splits) == 5
    used = {number for train, valid, _ in splits for number in (*train, *valid)}
    tested = {number for _, _, test in splits for number in test}
    assert (len(used), len(tested), len(used | tested)) == (1438, 359, 1797)
    assert len({tuple(valid) for _, valid, _ in splits}) == 3  # one for each seed


@pytest.mark.parametrize("name", ["fixed", "shuffled", "split_at_random", "Stream", "table"])
def test_the_test_samples_are_the_same_however_the_data_are_given(tmp_path, name):
    (tmp_path / "rows.csv").write_text("x,y\n" + "".join(f"{each + 0.5},{each % 2}\n" for each in range(100)))
    table = {"name": "tabular", "root": str(tmp_path / "rows.csv")}
    configs = expand(tmp_path, TUNED, data=table if name == "table" else {"name": f"{__name__}:{name}"})
    datasets = [load_dataset(config.data, config.seed) for config in configs]
    used = set().union(*(inputs_of(part) for each in datasets for part in (each.train, each.valid)))
    tested = set().union(*(inputs_of(each.test) for each in datasets))
    assert (len(used), len(tested), len(used | tested)) == (80, 20, 100)


@pytest.mark.parametrize(
    ("sweep", "values", "seeds"),
    [
        (HALVING, {}, {0}),
        (TPE, {}, {0}),
        (HALVING | {"seeds": 1}, {}, {None}),
        ({"grid": {"optimizer.lr": [0.1, 1]}}, {}, {None}),
        (TUNED | {"test_seed": None}, {}, {None}),
        (TUNED | {"test_seed": 3}, {}, {3}),
        (TUNED, {"data": {"test_seed": 4}}, {4}),
        (TUNED, {"defaults_version": 15}, {None}),
        (TUNED | {"grid": {"data.name": ["digits", f"{__name__}:fixed"]}}, {"data": {"name": "mnist"}}, {0}),
    ],
)
def test_which_sweeps_share_their_test_split(tmp_path, sweep, values, seeds):
    assert {config.data.test_seed for config in expand(tmp_path, sweep, **values)} == seeds


def test_a_study_of_an_earlier_release_keeps_its_runs(lab):
    (lab.folder.path / DEFAULTS_FILE).parent.mkdir(parents=True)
    (lab.folder.path / DEFAULTS_FILE).write_text('{"defaults_version": 15}')
    lab.send(rates=[0.1])
    lab.finish()
    assert [config.data.test_seed for config in frozen_configs(lab)] == [None] * 3


def test_a_winner_that_is_written_into_the_file_keeps_its_runs(lab):
    lab.send(rates=[0.1])
    lab.finish()
    lab.send(variants={"SGD": {"optimizer.lr": 0.1}})
    lab.finish()
    assert sum(lab.starts.values()) == 3


def test_runs_with_their_own_test_splits_leave_the_tables_when_tuning_begins(lab):
    lab.send(variants={"plain": {"optimizer.lr": 1}})
    lab.finish()
    lab.send(rates=[0.1], others={"plain": {"optimizer.lr": 1}})
    lab.finish()
    shown = [run.id for run in lab.folder.runs().values() if not run.obsolete]
    assert [load_frozen_config(lab.folder.run_dir(each)).data.test_seed for each in shown] == [0] * 5


def test_a_run_follows_the_test_seed_of_its_weights_without_their_list_of_samples():
    first = load_dataset(CustomData(name=f"{__name__}:fixed", test_seed=5), 1)
    prior = PriorTraining(PretrainedData("first", first.metadata()), resumed=True)
    assert inputs_of(load_dataset(CustomData(name=f"{__name__}:fixed"), 2, prior).test) == inputs_of(first.test)


def test_a_script_takes_no_test_seed(tmp_path):
    with pytest.raises(ConfigError, match=r"sweep\.test_seed"):
        expand(tmp_path, {"test_seed": 0}, command="python train.py {seed} {optimizer.name}")
