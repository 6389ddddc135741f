"""A run goes on with more epochs, and with values that may change between two starts."""

import json
import math
from pathlib import Path

import h5py
import pytest
import torch

from structlearn.analysis import load
from structlearn.hpc.config.frozen_config import check_can_resume, check_run_folder, freeze_config, load_frozen_config
from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.config.resume_rules import ConfigChange, config_changes, describe_changes
from structlearn.hpc.rank import run_rank
from structlearn.hpc.run import train_run
from structlearn.hpc.run_folder import CHECKPOINTS_DIR
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.runtime.stop_signals import StopRequest

DIGITS = {"epochs": 2, "model": {"name": "mlp", "widths": [16]}, "data": {"name": "digits", "train_size": 320}}


def config(run_dir, **sections):
    return validate_config({**DIGITS, **sections, "run_dir": str(run_dir)})


def train(run_dir, **sections):
    """Train, after the checks of the command line."""
    given = config(run_dir, **sections)
    check_run_folder(given)
    check_can_resume(given)
    assert run_rank(given, StopRequest(), progress="plain") == 0


def columns(run_dir, table="epochs"):
    with h5py.File(run_dir / "record.h5") as file:
        return {name: column[()].tolist() for name, column in file[table].items()}


def answer(run_dir):
    """The network that a run has ended with."""
    from structlearn.hpc.methods.final_model import load_finished_run

    return load_finished_run(run_dir).model.state_dict()


def same(one, other):
    """Whether two runs have the same network and the same epochs, bit for bit."""
    first, second = answer(one), answer(other)
    assert first.keys() == second.keys()
    assert all(torch.equal(first[name], second[name]) for name in first)
    rows = [
        {name: str(column) for name, column in columns(each).items() if name not in {"seconds", "train_seconds"}}
        for each in (one, other)
    ]
    return rows[0] == rows[1]


METHODS = {
    "plain": {},
    "dropout and an average": {"model": {"name": "mlp", "widths": [16], "dropout": 0.2}, "ema": {"decay": 0.9}},
    "pruned": {"pruning": {"name": "norm", "threshold": 0.6, "strength": 0.0, "patience": 2}},
    "alrao": {"optimizer": {"name": "alrao", "heads": 3}},
    "alrao, dropped at the end": {"optimizer": {"name": "alrao", "heads": 3, "drop_heads_after": 3}},
    "stopped early": {"early_stopping": {"patience": 20}},
}


@pytest.mark.parametrize("sections", METHODS.values(), ids=METHODS)
def test_three_epochs_and_two_more_are_five(sections, tmp_path):
    train(tmp_path / "whole", epochs=5, **sections)
    train(tmp_path / "longer", epochs=3, **sections)
    train(tmp_path / "longer", epochs=5, **sections)
    assert same(tmp_path / "whole", tmp_path / "longer")
    assert columns(tmp_path / "longer", "changes") == {
        "epoch": [4], "step": [30], "key": [b"epochs"], "before": [b"3"], "after": [b"5"],
    }  # fmt: skip


def test_another_batch_size_trains_on_and_is_in_the_record(tmp_path, capsys):
    run_dir = tmp_path / "run"
    train(run_dir, record={"every_steps": 5})
    train(run_dir, epochs=4, data={**DIGITS["data"], "batch_size": 64}, record={"every_steps": 2})
    said = capsys.readouterr().out
    assert "from epoch 3 on: epochs 4, before 2; data.batch_size 64, before 32; record.every_steps 2, before 5" in said
    assert columns(run_dir)["step"] == [10, 20, 15, 20]  # as if all had been trained with the present size
    assert columns(run_dir, "steps")["step"] == [5, 10, 15, 20, 12, 14, 15, 17, 19, 20]
    changed = columns(run_dir, "changes")
    assert changed["key"] == [b"epochs", b"data.batch_size", b"record.every_steps"]
    assert (changed["epoch"], changed["step"]) == ([3] * 3, [10] * 3)
    records = load(run_dir)
    assert records.changes["after"].tolist() == ["4", "64", "2"]
    assert records.runs["config.data.batch_size"].tolist() == [64]
    assert columns(run_dir)["train_loss"][3] < columns(run_dir)["train_loss"][1]


class Impatient:
    """Somebody who asks a run to stop after so many steps."""

    last = False

    def __init__(self, steps):
        self.steps = steps

    @property
    def requested(self):
        self.steps -= 1
        return self.steps <= 0


def test_within_an_epoch_the_same_part_of_it_counts_as_made(tmp_path):
    assert run_rank(config(tmp_path), Impatient(16), progress="none") == 75
    assert json.loads((tmp_path / "status.json").read_text())["step"] == 16
    train(tmp_path, data={**DIGITS["data"], "batch_size": 64})
    assert columns(tmp_path, "changes")["step"] == [8]  # 5, and 3 for 6 of 10
    assert columns(tmp_path)["step"] == [10, 10]


def test_a_configuration_is_not_looked_for_before_it_is_written(tmp_path, monkeypatch):
    """A network file system may remember that it is missing."""
    train(tmp_path)
    looked = []
    monkeypatch.setattr(
        "structlearn.hpc.config.frozen_config.load_previous_config", lambda *place: looked.append(place)
    )
    check_can_resume(config(tmp_path, epochs=3))
    assert looked == []


def test_nothing_is_left_to_train_without_more_epochs(tmp_path):
    train(tmp_path / "run")
    before = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    with pytest.raises(ConfigError, match=r"nothing is left to train with accumulate 2, before 1; .* --epochs 3"):
        train(tmp_path / "run", accumulate=2)
    with pytest.raises(ConfigError, match="nothing is left to train"):
        train_run(config(tmp_path / "run", epochs=1), _alone(), StopRequest())
    assert {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()} == before


def _alone():
    from structlearn.hpc.comm.single_process import SingleProcess

    return SingleProcess()


@pytest.mark.parametrize(
    ("section", "key"),
    [
        ({"seed": 3}, "seed"),
        ({"optimizer": {"name": "sgd", "lr": 0.1}}, "optimizer.lr"),
        ({"data": {"name": "digits", "train_size": 320, "validation": 0.2, "batch_size": 64}}, "data.validation"),
        ({"model": {"name": "mlp", "widths": [17]}}, "model.widths"),
        ({"ema": {"decay": 0.9}}, "ema.decay"),
    ],
)
def test_what_makes_another_experiment_is_refused(section, key, tmp_path):
    train(tmp_path / "run")
    with pytest.raises(ConfigError, match="holds a run of another configuration") as error:
        train(tmp_path / "run", epochs=3, **section)
    assert f"\n  {key}: " in str(error.value)
    assert "batch_size" not in str(error.value)
    assert "epochs" not in str(error.value)


def test_a_kill_before_the_first_new_checkpoint_loses_nothing(tmp_path):
    """The new configuration is in the folder, and all checkpoints are of the old one, or of one before it."""
    train(tmp_path / "whole", epochs=4)
    run_dir = tmp_path / "run"
    train(run_dir)
    freeze_config(config(run_dir, epochs=9, accumulate=2))
    freeze_config(config(run_dir, epochs=4))
    train(run_dir, epochs=4)
    assert same(tmp_path / "whole", run_dir)
    assert columns(run_dir, "changes")["before"] == [b"2"]


def test_the_earlier_configuration_again_is_no_change(tmp_path, capsys):
    run_dir = tmp_path / "run"
    train(run_dir)
    freeze_config(config(run_dir, epochs=9))
    train(run_dir)
    assert "was done (epochs) at epoch 2" in capsys.readouterr().out
    assert load_frozen_config(run_dir) == config(run_dir)
    answer(run_dir)


def test_a_checkpoint_of_another_run_is_still_refused(tmp_path):
    train(tmp_path / "run")
    train(tmp_path / "other", seed=1)
    for path in (tmp_path / "run" / CHECKPOINTS_DIR).iterdir():
        path.rename(tmp_path / "other" / CHECKPOINTS_DIR / path.name.replace("step-0", "step-1"))
    with pytest.raises(RunError, match="belongs to run"):
        train_run(config(tmp_path / "other", seed=1), _alone(), StopRequest())


def test_early_stopping_starts_anew(tmp_path):
    stopping = {"patience": 2, "min_delta": 1e9}  # no epoch after the first is an improvement
    run_dir = tmp_path / "run"
    train(run_dir, epochs=20, early_stopping=stopping)
    train(run_dir, epochs=20, early_stopping=stopping)
    assert columns(run_dir)["epoch"] == [1, 2, 3]
    train(run_dir, epochs=21, early_stopping=stopping)
    assert columns(run_dir)["epoch"] == [1, 2, 3, 4, 5]
    train(run_dir, epochs=7)  # without it
    assert columns(run_dir)["epoch"] == [*range(1, 8)]


def test_early_stopping_and_a_plateau_may_be_new(tmp_path):
    train(tmp_path / "run")
    plateau = {"name": "plateau", "patience": 0, "min_delta": 1e9, "factor": 0.5}
    train(tmp_path / "run", epochs=5, early_stopping={"patience": 9}, schedule=plateau)
    assert columns(tmp_path / "run")["lr"] == [0.02, 0.02, 0.02, 0.02, 0.01]


@pytest.mark.parametrize("interval_s", [0, 3600])
def test_a_run_that_has_diverged_goes_on_from_before(interval_s, tmp_path):
    """A rate that grows from epoch to epoch becomes too large."""
    run_dir = tmp_path / "run"
    rising = {"name": "step", "milestones": [2], "factor": 1e30}
    train(run_dir, epochs=4, schedule=rising, checkpoint={"min_interval_s": interval_s})
    assert [math.isfinite(loss) for loss in columns(run_dir)["train_loss"]] == [True, True, False]
    train(run_dir, epochs=4)
    assert all(map(math.isfinite, columns(run_dir)["train_loss"]))
    train(tmp_path / "whole", epochs=4)
    assert same(tmp_path / "whole", run_dir)


def test_fine_tuning_goes_on(tmp_path):
    pruning = {"name": "norm", "threshold": 0.3, "strength": 0.0, "patience": 1}
    run_dir = tmp_path / "run"
    train(run_dir, epochs=90, pruning=pruning)
    made = len(columns(run_dir)["epoch"])
    assert json.loads((run_dir / "status.json").read_text())["ended_by"] == "pruned"
    train(run_dir, epochs=91, pruning=pruning)
    assert len(columns(run_dir)["epoch"]) > made
    assert json.loads((run_dir / "status.json").read_text())["ended_by"] == "pruned"


def test_a_run_may_end_with_the_epochs_that_it_has_made(tmp_path):
    """It has begun the next one, and later goes on from there."""
    run_dir = tmp_path / "run"
    assert run_rank(config(run_dir, epochs=5), Impatient(24), progress="none") == 75
    with pytest.raises(ConfigError, match=r"got 1, but 2 of 5 are done in .* give 2 or more"):
        train(run_dir, epochs=1)
    train(run_dir, epochs=2)
    assert json.loads((run_dir / "status.json").read_text())["ended_by"] == "epochs"
    train(tmp_path / "short", epochs=2)
    assert same(tmp_path / "short", run_dir)
    train(run_dir, epochs=5)
    train(tmp_path / "whole", epochs=5)
    assert same(tmp_path / "whole", run_dir)


def test_without_a_network_of_its_own_an_epoch_cannot_be_the_last(tmp_path, capsys):
    assert run_rank(config(tmp_path, epochs=5, answer="last"), Impatient(24), progress="none") == 75
    with pytest.raises(AssertionError):
        train(tmp_path, epochs=2, answer="last")
    assert "none of their networks was kept (see the key answer); give 3 or more" in capsys.readouterr().err


def test_changes_are_told_by_what_is_new(tmp_path):
    gossip = {"name": "gossip", "rho": 0.5}
    for before, after, text in (
        ({}, {"exchange": gossip}, "exchange.name gossip, before sync"),
        ({"exchange": gossip}, {"exchange": {**gossip, "rho": 0.1}}, "exchange.rho 0.1, before 0.5"),
        ({}, {"early_stopping": {"patience": 3}}, "early_stopping.patience 3; early_stopping.min_delta 0.0"),
        ({"early_stopping": {"patience": 3}}, {}, "early_stopping null"),
        ({}, {"checkpoint": {"keep": 7}}, ""),
    ):
        assert describe_changes(config_changes(config(tmp_path, **before), config(tmp_path, **after))) == text
    both = config_changes(config(tmp_path), config(tmp_path, exchange=gossip))
    assert ConfigChange("exchange.rho", "", "0.5") in both
    assert ConfigChange("exchange.bucket_mb", "null", "") in both


def test_the_earlier_configuration_is_kept_by_its_name(tmp_path):
    train(tmp_path)
    freeze_config(config(tmp_path, epochs=3))
    assert (Path(tmp_path) / CHECKPOINTS_DIR / f"{compute_run_id(config(tmp_path))}.yaml").exists()
