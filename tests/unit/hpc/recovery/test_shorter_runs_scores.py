"""Drawn studies of tiny trainings that overfit have the same results with and without shared beginnings."""

import json
import random

import numpy as np
import pytest

from structlearn.hpc.config import yaml_io
from structlearn.hpc.files.record_reader import read_record
from structlearn.jobs.commands.submit import submit_sweep
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder
from tests.support.identical import trained_state

OPTIMIZERS = [{"name": "adamw", "lr": 0.1}, {"name": "sgd", "lr": 0.5}, {"name": "auto"}, {"name": "alrao"}]
REGULARIZERS = [[], [], [{"name": "dropout"}], [{"name": "shade"}], [{"name": "input_noise"}]]


def draw_study(draw):
    """Return a file's keys, and the grid of its lengths."""
    keys = {
        "data": {"name": "digits", "train_size": 40, "batch_size": 10},
        "model": {"name": "mlp", "widths": [12], "norm": draw.choice(["none", "batch"])},
        "optimizer": draw.choice(OPTIMIZERS),
        "regularizers": draw.choice(REGULARIZERS),
        "answer": draw.choice(["best", "last"]),
        "metrics": ["f1"],
        "monitor": draw.choice([None, "valid_loss", "valid_f1"]),
        "evaluation": {"samples": 40},
        "record": {"every_steps": 2},
    }
    extras = [{}] * 5 + [{"early_stopping": {"patience": draw.randint(1, 3)}}]
    if keys["optimizer"]["name"] != "auto":
        keys["schedule"] = {"name": draw.choice(["wsd", "constant"]), "warmup_steps": draw.choice([0, 3])}
        extras += [{"ema": {}}] * 3 + [{"swa": {}}]
    keys |= draw.choice(extras)
    if draw.random() < 0.3:
        keys["evaluation"]["every_epochs"] = 1 if "early_stopping" in keys else draw.randint(1, 3)
        return keys, {"epochs": sorted(draw.sample(range(2, 10), 3))}
    keys["evaluation"]["every_steps"] = draw.choice([None, None, 4, 7])
    return keys, {"steps": sorted(draw.sample(range(5, 50), 3))}


def submit(folder, keys, grid, **sweep):
    """Return the folders of the wanted runs, from the shortest to the longest."""
    file = folder.with_suffix(".yaml")
    file.write_text(json.dumps(keys | {"run_dir": str(folder), "sweep": {"grid": grid, **sweep}}))
    assert submit_sweep(file, (), "debug", dry_run=False, as_json=False) == 0
    runs = [folder / run.id for run in SweepFolder(folder).runs().values() if not run.obsolete]
    return sorted(runs, key=lambda run: yaml_io.load_yaml(run / "config.yaml")[next(iter(grid))])


def curves(record):
    return {name: column for name, column in record.groups["epochs"].items() if not name.endswith("seconds")}


def result(record):
    row = record.attributes["answer_epoch"] - 1
    return {name: column[row] for name, column in curves(record).items() if name != "epoch"}


@pytest.mark.parametrize("seed", range(24))
def test_sharing_changes_no_result(tmp_path, monkeypatch, seed):
    monkeypatch.chdir(tmp_path)
    draw = random.Random(seed)
    keys, grid = draw_study(draw)
    changes_answer = draw.random() < 0.25
    if changes_answer:
        submit(tmp_path / "shared", keys, grid)
        keys["answer"] = "best" if keys["answer"] == "last" else "last"
    shared = submit(tmp_path / "shared", keys, grid)
    separate = submit(tmp_path / "separate", keys, grid, share_beginnings=False)

    has_one_interval = "epochs" in grid or keys["evaluation"]["every_steps"]
    for run, alone in zip(shared, separate, strict=True):
        record, expected = read_record(run / "record.h5"), read_record(alone / "record.h5")
        assert "shared_beginning" not in expected.attributes
        np.testing.assert_equal(result(record), result(expected))
        if has_one_interval or keys["answer"] == "best":
            np.testing.assert_equal(curves(record), curves(expected))
            np.testing.assert_equal(record.groups.get("steps"), expected.groups.get("steps"))
        if not changes_answer:
            assert (run.name, trained_state(run)) == (alone.name, trained_state(alone))
        if has_one_interval and run != shared[0]:
            assert ("shared_beginning" in record.attributes) == keys.keys().isdisjoint({"swa", "early_stopping"})
