"""A budget in steps, and schedules by step, in whole runs in this process."""

import copy
import json
import math

import h5py
import pandas as pd
import pytest
import torch

from structlearn.analysis.grouping import distinguishing_columns
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.frozen_config import freeze_config, resolve_run_config
from structlearn.hpc.config.loading import config_to_dict, load_config, resolve_config
from structlearn.hpc.config.run_length import RunLength
from structlearn.hpc.run import build_components, train_run
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.jobs.sweep.file.halving_rule import Halving
from tests.support.identical import differences

SMALL = {"model": {"name": "mlp", "widths": [8]}, "data": {"name": "digits", "batch_size": 128}}  # 10 steps a pass
ONE_CYCLE = {"name": "torch.optim.lr_scheduler:OneCycleLR", "max_lr": 0.5}


def configure(run_dir, **values):
    return resolve_run_config({**SMALL, "optimizer": {"name": "sgd"}, "run_dir": str(run_dir), **values})


class StopAfter(StopRequest):
    """A signal that arrives in a given step."""

    def __init__(self, steps):
        self.left = steps

    @property
    def requested(self):
        self.left -= 1
        return self.left <= 0


def train(run_dir, stop=None, progress="none", **values):
    """Return the columns of /epochs."""
    code = train_run(configure(run_dir, **values), SingleProcess(), stop or StopRequest(), progress=progress)
    assert code == (75 if stop else 0)
    with h5py.File(run_dir / "record.h5") as file:
        return {name: column[()].tolist() for name, column in file["epochs"].items()}


def status(run_dir):
    return json.loads((run_dir / "status.json").read_text())


def weights(run_dir):
    with h5py.File(max((run_dir / "checkpoints").glob("step-*")) / "shared.h5") as file:
        return {name: torch.from_numpy(each[()]) for name, each in file["tensors/network/parameters"].items()}


def test_epochs_divide_each_level_and_the_last_is_shorter():
    length = RunLength(10, 25, levels=2)
    starts = [length.epoch_start(epoch) for epoch in range(length.total_epochs + 1)]
    assert starts == [0, 10, 20, 25, 35, 45, 50]
    assert all(starts[length.epoch_of(step)] <= step < starts[length.epoch_of(step) + 1] for step in range(50))


@pytest.mark.parametrize(("steps", "every", "epochs"), [(1, 1, 1), (25, 3, 9), (1000, 100, 10), (10**6, 1000, 1000)])
def test_the_default_interval_is_a_tenth_and_capped(steps, every, epochs):
    config = resolve_config({"steps": steps})
    assert (config.evaluation.every_steps, config.epochs) == (every, epochs)
    assert resolve_config(config_to_dict(config)) == config


def test_a_report_names_runs_by_their_steps_not_by_the_epochs_that_follow():
    runs = pd.DataFrame({"config.epochs": [9, 10], "config.steps": [25, 100], "world_size": 1})
    assert distinguishing_columns(runs) == ["config.steps"]


def test_halving_refuses_rungs_at_different_steps():
    rule = Halving()
    (problem,) = rule.problems([resolve_config({"steps": steps}) for steps in (100, 200)])
    assert "evaluation.every_steps varies" in problem
    assert not list(rule.problems([resolve_config({"steps": n, "evaluation": {"every_steps": 9}}) for n in (100, 200)]))


def test_an_override_replaces_the_other_kind_of_length(tmp_path):
    (tmp_path / "epochs.yaml").write_text("epochs: 3")
    (tmp_path / "steps.yaml").write_text("steps: 30")
    assert load_config(tmp_path / "epochs.yaml", ["--steps", "7"]).steps == 7
    assert load_config(tmp_path / "steps.yaml", ["--epochs", "2"]) == resolve_config({"epochs": 2})


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"steps": 100, "epochs": 10}, "and also epochs: 10"),
        ({"evaluation": {"every_steps": 5}}, "give steps in place of epochs"),
        ({"steps": 5, "schedule": {"warmup_steps": 6}}, "longer than the run"),
        ({"schedule": {"warmup_steps": 6, "warmup_fraction": 0.1}}, "there is one warm-up"),
        ({"schedule": {"name": "nowhere:Scheduler"}}, "schedule.name: no module 'nowhere'"),
    ],
)
def test_bad_lengths_are_refused_before_any_rank_starts(values, message, tmp_path):
    with pytest.raises(ConfigError, match=message):
        check_config(configure(tmp_path, **values), 1, 1)


def test_a_run_by_steps_equals_a_plain_loop_with_the_same_scheduler(tmp_path, capsys):
    values = {"steps": 23, "evaluation": {"every_steps": 7}, "schedule": ONE_CYCLE}
    rows = train(tmp_path / "run", progress="plain", **values)
    assert rows["step"] == [7, 14, 21, 23]
    assert status(tmp_path / "run")["ended_by"] == "steps"
    assert "\nstep 14/23  train " in capsys.readouterr().out

    config = configure(tmp_path / "plain", **values)
    freeze_config(config)
    made = build_components(config, SingleProcess(), StopRequest(), print)
    model = copy.deepcopy(made.model)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0, momentum=0.9, fused=True)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.5, total_steps=23)
    for _, (inputs, targets) in zip(range(23), made.loader.training_batches(0), strict=False):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
        scheduler.step()
    torch.testing.assert_close(weights(tmp_path / "run"), dict(model.named_parameters()))


@pytest.mark.parametrize(
    "more",
    [
        {"schedule": ONE_CYCLE, "optimizer": {"name": "adam"}},
        {"schedule": {"name": "wsd", "warmup_steps": 4}, "swa": {"start": 0.5}},
        {"schedule": {"name": "cosine"}, "sparsity": {"name": "ticket", "rounds": 1}},
    ],
    ids=["one cycle", "swa", "ticket"],
)
def test_an_interrupted_run_ends_bit_identical(more, tmp_path):
    values = {"steps": 18, "evaluation": {"every_steps": 7}, **more}
    whole = train(tmp_path / "whole", **values)
    assert whole["step"] == [7, 14, 18, 25, 32, 36][: 6 if "sparsity" in more else 3]
    assert whole["lr"][-3:] == whole["lr"][:3]
    train(tmp_path / "broken", StopAfter(12), **values)
    assert status(tmp_path / "broken")["step"] == 12
    train(tmp_path / "broken", **values)
    assert not differences(tmp_path / "whole", tmp_path / "broken")


def test_a_finished_run_is_extended_and_keeps_its_interval(tmp_path):
    run, logged = tmp_path / "run", {"record": {"every_steps": 1}}
    train(run, steps=12, evaluation={"every_steps": 5}, **logged)
    train(run, steps=13, **logged)
    train(run, StopAfter(4), steps=24, **logged)
    assert train(run, steps=24, **logged)["step"] == [5, 10, 12, 13, 15, 20, 24]
    assert (status(run)["epoch"], status(run)["epochs"]) == (7, 7)
    assert train(run, steps=45, evaluation={"every_steps": 20}, **logged)["step"][-3:] == [24, 40, 45]
    with h5py.File(run / "record.h5") as file:
        assert file["steps/step"][()].tolist() == list(range(1, 46))
    train(tmp_path / "whole", steps=45, evaluation={"every_steps": 45})
    torch.testing.assert_close(weights(run), weights(tmp_path / "whole"), rtol=0, atol=0)
    with pytest.raises(ConfigError, match="--steps 46 or more"):
        train(run, steps=30, **logged)
    with pytest.raises(ConfigError, match="began with steps: 45"):
        train(run, epochs=30, **logged)


def test_another_batch_size_keeps_the_steps_and_the_schedule(tmp_path):
    values = {"steps": 20, "evaluation": {"every_steps": 8}, "schedule": {"name": "cosine"}, "optimizer": {"lr": 0.1}}
    train(tmp_path, StopAfter(11), **values)
    with pytest.raises(ConfigError, match="give 12 or more"):
        train(tmp_path, **values | {"steps": 11})
    rows = train(tmp_path, **values, data={"name": "digits", "batch_size": 16})
    assert rows["step"] == [8, 16, 20]
    assert rows["lr"] == pytest.approx([0.05 * (1 + math.cos(math.pi * step / 20)) for step in (7, 15, 19)])


def test_one_epoch_with_a_cosine_by_epoch_gets_a_warning(tmp_path, capsys):
    train(tmp_path / "epoch", progress="plain", epochs=1, schedule={"name": "cosine", "interval": "epoch"})
    assert "give schedule.interval: step" in capsys.readouterr().out
    rows = train(tmp_path / "step", progress="plain", epochs=1, schedule={"name": "cosine"})
    assert "schedule.interval" not in capsys.readouterr().out
    assert rows["lr"][0] < configure(tmp_path).optimizer.lr / 20
