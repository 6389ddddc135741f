"""From an empty folder, the scripts with a list of trials ask for exactly the runs that their experiments store."""

import csv
import sys
from importlib import import_module
from pathlib import Path

import pytest

from experiments.methods.many_ranks import tune

METHODS = Path(__file__).parents[3] / "experiments" / "methods"


def rows_by_run(file, fields):
    with file.open() as lines:
        return {tuple(row[name] for name in fields): row for row in csv.DictReader(lines)}


@pytest.fixture
def auto_optimizer(monkeypatch):
    """Make its scripts importable. Other experiments have modules of the same names."""
    folder = METHODS / "auto_optimizer"
    names = [file.stem for file in folder.glob("*.py")]
    monkeypatch.syspath_prepend(folder)
    for name in names:
        monkeypatch.delitem(sys.modules, name, raising=False)
    yield folder
    for name in names:
        sys.modules.pop(name, None)


@pytest.mark.parametrize(("name", "file"), [("run", "recipe"), ("run", "muon"), ("run_starts", "starts/adamw")])
def test_auto_optimizer_repeats_its_trials_and_winners(name, file, auto_optimizer, tmp_path, monkeypatch):
    script, stored = import_module(name), auto_optimizer / "results" / f"{file}.csv"
    fields, stored_row = script.Run._fields, script.stored_row

    def replay(path, run, _train):
        return stored_row(path, run, lambda: rows_by_run(stored.with_name(path.name), fields)[tuple(map(str, run))])

    monkeypatch.setattr(script, "stored_row", replay)
    for task in script.TASKS:
        script.Experiment(tmp_path, tmp_path).complete(stored.stem, task, [0, 1, 2])
    assert rows_by_run(tmp_path / stored.name, fields).keys() == rows_by_run(stored, fields).keys()


def test_many_ranks_repeats_its_baselines(tmp_path, monkeypatch):
    stored = rows_by_run(METHODS / "many_ranks" / "results" / "runs.csv", tune.Run._fields)
    monkeypatch.setattr(tune, "load_splits", lambda *_: None)
    monkeypatch.setattr(tune, "train_baseline", lambda run, _: stored[tuple(map(str, run))])
    monkeypatch.setattr(tune.torch, "set_num_threads", lambda _: None)
    monkeypatch.setattr(tune.logging.getLogger("structlearn"), "setLevel", lambda _: None)
    for options in ([], ["--tasks", "cnn", "--ranks", "16", "--steps", "3000"]):
        monkeypatch.setattr(sys, "argv", ["tune.py", "data", "--results", str(tmp_path), *options])
        tune.main()
    baselines = {run for run, row in stored.items() if row["mode"] == "baseline"}
    assert rows_by_run(tmp_path / "runs.csv", tune.Run._fields).keys() == baselines
