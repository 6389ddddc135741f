"""From an empty folder, the scripts with a list of trials ask for exactly the runs that their experiments store."""

import csv
import sys
from pathlib import Path

from experiments.methods.fine_tuning import run as fine_tuning
from experiments.methods.many_ranks import tune

METHODS = Path(__file__).parents[3] / "experiments" / "methods"


def rows_by_run(file, fields):
    with file.open() as lines:
        return {tuple(row[name] for name in fields): row for row in csv.DictReader(lines)}


def test_fine_tuning_repeats_its_trials_winners_and_table(tmp_path, monkeypatch):
    results, fields = METHODS / "fine_tuning" / "results", fine_tuning.Run._fields
    stored = rows_by_run(results / "runs.csv", fields)

    def replay(_task, run, _data):
        row = stored[tuple("" if value is None else str(value) for value in run)]
        return {name: row[name] for name in fine_tuning.SCORES}

    monkeypatch.setattr(fine_tuning, "train", replay)
    monkeypatch.setattr(sys, "argv", ["run.py", "--data", "data", "--results", str(tmp_path)])
    monkeypatch.setattr("torch.set_flush_denormal", lambda _: None)  # it would outlast the test
    fine_tuning.main()
    assert rows_by_run(tmp_path / "runs.csv", fields) == stored
    assert (tmp_path / "table.md").read_bytes() == (results / "table.md").read_bytes()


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
