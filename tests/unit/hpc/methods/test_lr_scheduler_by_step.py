"""Schedules by step, and schedulers by path, against torch's and transformers' own."""

import pytest
import torch
from torch.optim import lr_scheduler

from structlearn.hpc.config.checks.weak_choices import weak_choice_warnings
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.methods.lr_scheduler import LRSchedule, initial_groups
from structlearn.hpc.runtime.errors import ConfigError

STEPS, TORCH = 40, "torch.optim.lr_scheduler"


def adam():
    return torch.optim.Adam([{"params": [torch.zeros(1)]}, {"params": [torch.zeros(1)], "lr": 0.03}], lr=0.3)


def ours(steps=range(STEPS), **values):
    """(both groups' rates, the first beta) at some steps of a run of four epochs."""
    optimizer = adam()
    schedule = LRSchedule(validate_config({"schedule": values}).schedule, 4, 10, STEPS, initial_groups(optimizer))
    for step in steps:
        schedule.apply(optimizer, step // 10, step)
        yield from state_of(optimizer)


def theirs(make, every=1):
    optimizer = adam()
    scheduler = make(optimizer)
    for step in range(1, STEPS + 1):
        yield from state_of(optimizer)
        optimizer.step()
        if step % every == 0:
            scheduler.step()


def state_of(optimizer):
    return (*(group["lr"] for group in optimizer.param_groups), optimizer.param_groups[1]["betas"][0])


@pytest.mark.parametrize(
    ("values", "make", "every"),
    [
        ({"name": "cosine"}, lambda o: lr_scheduler.CosineAnnealingLR(o, STEPS), 1),
        ({"name": "cosine", "interval": "epoch"}, lambda o: lr_scheduler.CosineAnnealingLR(o, 4), 10),
        ({"name": "linear", "floor": 0.1}, lambda o: lr_scheduler.LinearLR(o, 1, 0.1, STEPS), 1),
        ({"name": "step", "milestones": [3, 25]}, lambda o: lr_scheduler.MultiStepLR(o, [3, 25]), 1),
        ({"name": "exponential", "interval": "step"}, lambda o: lr_scheduler.ExponentialLR(o, 0.95), 1),
        ({"warmup_fraction": 0.125}, lambda o: lr_scheduler.LinearLR(o, 0.2, 1, 4), 1),
        ({"name": f"{TORCH}:OneCycleLR", "max_lr": 2}, lambda o: lr_scheduler.OneCycleLR(o, [2, 0.2], STEPS), 1),
        (
            {"name": f"{TORCH}:CosineAnnealingLR", "interval": "epoch"},
            lambda o: lr_scheduler.CosineAnnealingLR(o, 4),
            10,
        ),
        ({"name": f"{TORCH}:CosineAnnealingLR", "T_max": 7}, lambda o: lr_scheduler.CosineAnnealingLR(o, 7), 1),
    ],
)
def test_a_schedule_is_torchs_and_groups_keep_their_ratio(values, make, every):
    expected = list(theirs(make, every))
    assert list(ours(**values)) == pytest.approx(expected, rel=1e-9, abs=1e-15)
    assert list(ours([33, 4], **values)) == pytest.approx(expected[99:102] + expected[12:15], rel=1e-9)


def test_schedules_are_those_of_transformers_but_for_a_warm_up_that_starts_above_zero():
    optimization = pytest.importorskip("transformers.optimization")
    for values, name, options in [
        ({"name": "linear"}, "get_linear_schedule_with_warmup", {}),
        ({"name": "cosine"}, "get_cosine_schedule_with_warmup", {}),
        ({"name": "wsd"}, "get_wsd_schedule", {"num_decay_steps": 8, "decay_type": "linear"}),
        ({"name": "wsd", "decay": "cosine", "decay_steps": 9}, "get_wsd_schedule", {"num_decay_steps": 9}),
        ({"name": "wsd", "decay": "sqrt"}, "get_wsd_schedule", {"num_decay_steps": 8, "decay_type": "1-sqrt"}),
    ]:
        given, build = {"num_warmup_steps": 5, **options}, getattr(optimization, name)
        expected = list(theirs(lambda o, build=build, given=given: build(o, num_training_steps=STEPS, **given)))
        assert list(ours(**values, warmup_steps=5)) == pytest.approx(expected[3:18] + expected[15:])
        assert list(ours(name=f"transformers.optimization:{name}", **given)) == pytest.approx(expected)


def test_a_function_with_a_parameter_for_the_warm_up_gets_it_and_others_are_warmed_up(tmp_path, monkeypatch):
    (tmp_path / "own_schedule.py").write_text(
        "from torch.optim.lr_scheduler import LambdaLR\n"
        "def build(optimizer, warmup_steps, total_steps):\n"
        "    return LambdaLR(optimizer, lambda step: warmup_steps / total_steps)\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    assert next(ours(name="own_schedule:build", warmup_steps=4)) == pytest.approx(0.3 * 4 / STEPS)
    assert next(ours(name=f"{TORCH}:CosineAnnealingLR", warmup_steps=4)) == pytest.approx(0.3 / 4)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"name": f"{TORCH}:OneCycleLR"}, "OneCycleLR failed with the options .*max_lr"),
        ({"name": f"{TORCH}:OneCycleLR", "max_lr": 1, "total_steps": 30}, "30 steps in all, but the run takes 40"),
        ({"name": f"{TORCH}:OneCycleLR", "max_lr": [1, 2]}, "give one number, and the other groups keep the ratios"),
        ({"name": f"{TORCH}:StepLR", "step_size": 0}, "failed with the options {'step_size': 0}: ValueError"),
        ({"name": f"{TORCH}:ExponentialLR", "gamma": -1}, "gives the learning rate -0.3"),
        ({"name": f"{TORCH}:ReduceLROnPlateau"}, "take schedule.name: plateau"),
        ({"name": f"{TORCH}:Nothing"}, "cannot be loaded"),
        ({"name": "builtins:repr"}, "returned str"),
        ({"name": "wsd", "decay_steps": 41}, "the run has 40 steps"),
    ],
)
def test_a_bad_schedule_is_refused_when_it_is_built(values, message):
    with pytest.raises(ConfigError, match=message):
        list(ours([], **values))


@pytest.mark.parametrize(
    ("values", "warned"), [({"step_size": 30}, 1), ({"step_size": 30, "interval": "epoch"}, 0), ({"step_size": 300}, 0)]
)
def test_a_period_that_looks_like_epochs_is_pointed_out(values, warned):
    config = validate_config({"epochs": 90, "schedule": {"name": f"{TORCH}:StepLR", **values}})
    assert sum("give schedule.interval: epoch" in each for each in weak_choice_warnings(config, 1, 900)) == warned
