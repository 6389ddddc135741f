"""A run without an optimizer gets auto wherever its other keys allow it, and keeps what it began with."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from structlearn.hpc.config.checks.method_checks import method_problems
from structlearn.hpc.config.checks.optimizer_checks import optimizer_problems
from structlearn.hpc.config.default_optimizer import describe_optimizer
from structlearn.hpc.config.loading import load_config, resolve_config, resolve_for_resume
from structlearn.hpc.reporting.learning_failure import learning_failure_advice
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.file.defaults import changed_optimizer_warnings, save_defaults_version
from structlearn.jobs.sweep.file.expansion import load_sweep

COSINE = {"schedule": {"name": "cosine"}}


@pytest.mark.parametrize(
    "values",
    [
        {},
        {"optimizer": {}},
        COSINE,
        {"schedule": {"warmup_steps": 5}},
        {"schedule": {"name": "torch.optim.lr_scheduler:CosineAnnealingLR"}},
        COSINE | {"pruning": {"name": "scalp"}, "model": {"widths": [512, 512]}},
        {"pruning": {"name": "scala"}},
        {"pruning": {"name": "norm", "proximal": False}},
        {"regularizers": [{"name": "dropout"}], "exchange": {"name": "gossip", "momentum": "mix"}},
    ],
)
def test_a_run_without_an_optimizer_equals_one_that_names_auto(values):
    assert resolve_config(values) == resolve_config(values | {"optimizer": {"name": "auto"}})


@pytest.mark.parametrize(
    "values",
    [
        {"optimizer": {"clip_norm": 1.0}},
        {"schedule": {"warmup_steps": 5}},
        {"defaults_version": 10},
        {"ema": {}},
        {"swa": {}},
        {"record": {"smoothness_every": 5}},
        {"exchange": {"name": "persyn", "tau": 4, "momentum": "reset"}},
        {"penalties": [{"name": "l1", "proximal": True}]},
        {"pruning": {"name": "bn_lasso"}},
        {"pruning": {"name": "norm"}},
        {"regularizers": [{"name": "mine:Average"}]},
    ],
)
def test_an_earlier_set_gives_sgd(values):
    config = resolve_config(values, 14)
    assert config.optimizer == resolve_config(values, 10).optimizer
    assert config.optimizer.name == "sgd"


def one_cycle(max_lr):
    return {"schedule": {"name": "torch.optim.lr_scheduler:OneCycleLR", "max_lr": max_lr}}


@pytest.mark.parametrize(
    ("values", "name", "lr", "reason"),
    [
        ({"ema": {}}, "adamw", 0.003, "ema"),
        ({"swa": {}, "model": {"name": "mine:Classifier"}}, "adamw", 0.001, "swa"),
        ({"ema": {}, "model": {"name": "lstm", "hidden": 32}}, "adamw", 0.01, "ema"),
        ({"ema": {}, "model": {"name": "gpt", "embedding": 768}}, "adamw", 0.0008, "ema"),
        ({"ema": {}, "model": {"name": "timm:create_model", "pretrained": True}}, "adamw", 0.0001, "ema"),
        ({"ema": {}, "pruning": {"name": "scala"}}, "adamw", None, "ema"),
        ({"record": {"smoothness_every": 5}}, "adamw", 0.003, "record.smoothness_every"),
        ({"exchange": {"name": "persyn", "tau": 4, "momentum": "reset"}}, "adamw", 0.003, "exchange.momentum"),
        ({"regularizers": [{"name": "mine:Average"}]}, "adamw", 0.003, "regularizers.0"),
        (one_cycle(0.003), "adamw", 0.003, "schedule.max_lr"),
        ({"schedule": {"name": "torch.optim.swa_utils:SWALR", "swa_lr": 0.01}}, "adamw", 0.003, "schedule.name"),
        ({"schedule": {"name": "mine:Cosine"}}, "adamw", 0.003, "schedule.name"),
        (one_cycle(0.1), "sgd", 0.02, "schedule.max_lr"),
        ({"ema": {}, "pruning": {"name": "norm"}}, "sgd", 0.02, "pruning.proximal"),
        ({"penalties": [{"name": "l1", "proximal": True}]}, "sgd", 0.02, "penalties.0.proximal"),
    ],
)
def test_a_run_that_cannot_take_auto_says_what_it_gets_and_why(values, name, lr, reason):
    config = resolve_config(values)
    assert config.optimizer == resolve_config(values | {"optimizer": {"name": name, "lr": lr}}).optimizer
    assert describe_optimizer(config) == f"{name} (the default with {reason})"
    (warning,) = changed_optimizer_warnings(config, values)
    assert name in warning
    assert reason in warning


@pytest.mark.parametrize("values", [{}, {"ema": {}}])
def test_clipping_chooses_no_optimizer(values):
    clipped = resolve_config(values | {"optimizer": {"clip_norm": 1.0}})
    assert clipped.optimizer == replace(resolve_config(values).optimizer, clip_norm=1.0)


@pytest.mark.parametrize("compute", [{}, {"shard": 2}, {"precision": "float16"}])
def test_the_default_refuses_no_choice_that_sgd_allows(compute):
    def problems(config):
        return {*method_problems(config, 2), *optimizer_problems(config, config.optimizer)}

    for line in Path(__file__).with_name("known_defaults.jsonl").read_text().splitlines():
        values = json.loads(line)["given"] | {"compute": compute}
        assert problems(resolve_config(values)) <= problems(resolve_config(values, 10)), values


@pytest.mark.parametrize(
    ("first", "then", "name"),
    [
        ({"defaults_version": 10}, {}, "sgd"),
        ({}, COSINE, "auto"),
        (COSINE | {"defaults_version": 14}, COSINE, "sgd"),
        ({"optimizer": {"clip_norm": 1.0}, "defaults_version": 14}, {"optimizer": {"clip_norm": 1.0}}, "sgd"),
        ({"record": {"smoothness_every": 5}}, {}, "adam"),
        (one_cycle(0.1), {}, "sgd"),
    ],
)
def test_a_resumed_run_keeps_its_optimizer(first, then, name):
    model = {"model": {"activation": "selu"}}  # SGD has another rate for it
    begun = resolve_config(model | first)
    assert begun.optimizer.name == name
    assert resolve_for_resume(model | then, begun).optimizer == begun.optimizer


def test_a_new_sweep_warns_of_different_default_optimizers_and_a_begun_one_keeps_sgd(tmp_path):
    file = tmp_path / "sweep.yaml"
    file.write_text(json.dumps({"run_dir": str(tmp_path), "sweep": {"grid": {"ema.decay": [None, 0.9]}}}))
    new = load_sweep(file, [])
    mixed, reason = new.kind.warnings(new.runs)
    assert "auto for 1 run, adamw (the default with ema) for 1 run" in mixed
    assert "because of ema" in reason
    (tmp_path / "sweep").mkdir()
    save_defaults_version(tmp_path, 10)
    begun = load_sweep(file, [])
    assert [run.config.optimizer.name for run in begun.runs] == ["sgd", "sgd"]
    assert begun.kind.warnings(begun.runs) == []


def test_advice_after_a_divergence_names_auto_or_a_key_that_auto_has():
    sgd, auto = resolve_config({"optimizer": {"name": "sgd"}}).optimizer, resolve_config({}).optimizer
    assert "{name: auto} in a new run_dir and without ema" in learning_failure_advice("diverged", 1, sgd, ["ema"])
    assert "optimizer.lr_scale" in learning_failure_advice("diverged", 1, auto)


@pytest.mark.parametrize(
    ("flag", "key"),
    [("--lr", "optimizer.lr"), ("--learning-rate", "optimizer.lr"), ("--batch-size", "data.batch_size")],
)
def test_a_key_without_its_section_suggests_the_whole_key(flag, key):
    with pytest.raises(ConfigError, match=f"unknown key; did you mean {key}"):
        load_config(None, [flag, "1"])


@pytest.mark.parametrize("name", ["adam", "adamw"])
def test_adam_with_decoupled_decay_is_described_as_adamw(name):
    assert describe_optimizer(resolve_config({"optimizer": {"name": name}})) == name
