"""Defaults that depend on other keys, and runs that began when defaults were others."""

from dataclasses import replace
from pathlib import Path

import pytest

from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.derived_defaults import SCALED_LAYER_LRS
from structlearn.hpc.config.dotted_keys import flatten_keys
from structlearn.hpc.config.frozen_config import load_frozen_config, resolve_run_config
from structlearn.hpc.config.identity import compute_run_id, run_identity
from structlearn.hpc.config.loading import (
    config_to_dict,
    config_to_yaml,
    load_config,
    resolve_config,
    resolve_for_resume,
    validate_config,
)
from structlearn.hpc.methods.lr_scheduler import LRSchedule
from structlearn.hpc.run_folder import CONFIG_FILE, RECORD_FILE
from tests.support.with_sgd import resolve_with_sgd

EARLIER_BUCKETS = {"exchange": {"name": "sync", "bucket_mb": 2.0}}
"""As every release wrote it into a run's folder."""


@pytest.mark.parametrize("method", ["scala", "scalp"])
def test_scaling_layers_train_with_the_rate_1(method: str) -> None:
    optimizer = resolve_with_sgd({"pruning": {"name": method}}).optimizer
    assert (optimizer.lr, optimizer.momentum) == (1.0, 0.0)


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({}, 0.1),
        ({"optimizer": {"name": "adam"}}, 0.1),
        ({"optimizer": {"name": "auto"}}, 0.1),
        ({"optimizer": {"name": "alrao"}}, 0.1),
        ({"optimizer": {"lr": 1}}, 0.1),
        ({"optimizer": {"lr": 1}, "defaults_version": 15}, None),
        ({"optimizer": {"lr": 1}, "defaults_version": 14}, 1),
        ({"model": {"name": "mine:build"}}, 0.1),
        ({"defaults_version": 4}, 1),
        ({"pruning": {"name": "scalp", "init_std": 0.5}}, 0.5),
        ({"pruning": {"name": "scala", "batch_norm": False}}, 0.1),
        ({"pruning": {"name": "scala", "batch_norm": False}, "model": {"norm": "batch"}}, 0.1),
    ],
)
def test_scaled_weights_start_small_in_new_runs(values: dict[str, object], expected: float | None) -> None:
    assert resolve_config({"pruning": {"name": "scalp"}} | values).pruning.init_std == expected


@pytest.mark.parametrize(
    ("widths", "values", "expected"),
    [
        ([512, 512], {}, 2.8),
        ([384, 384, 10], {"optimizer": {"name": "auto"}}, 2.3),
        ([2048, 2048], {}, 4),
        ([64, 64], {}, 1),
        ([1024, 64], {}, 1),
        ([384], {}, 1),
        ([384, 384], {"defaults_version": 13}, 1),
        ([384, 384], {"optimizer": {"name": "auto", "lr_scale": 1}}, 1),
        ([384, 384], {"optimizer": {"name": "auto", "rule": 3}}, 1),
        ([384, 384], {"pruning": {"name": "scalp", "target": {"flops": 0.5}}}, 1),
        ([384, 384], {"pruning": {"name": "scalp", "batch_norm": False}}, 1),
        ([384, 384], {"pruning": {"name": "scala"}}, 1),
        ([384, 384], {"optimizer": {"lr": 1}}, None),
        ([384, 384], {"ema": {}}, None),
    ],
)
def test_a_wide_mlp_that_learns_its_width_gets_higher_rates_from_auto(
    widths: list[int], values: dict[str, object], expected: float | None
) -> None:
    config = resolve_config({"model": {"name": "mlp", "widths": widths}, "pruning": {"name": "scalp"}} | values)
    assert getattr(config.optimizer, "lr_scale", None) == expected


@pytest.mark.parametrize(
    ("values", "optimizer", "init_std"),
    [
        ({}, "auto", 0.1),
        ({"optimizer": {"lr": 1}}, "sgd", 0.1),
        ({"schedule": {"name": "cosine"}}, "auto", 0.1),
        ({"ema": {}}, "adam", 0.1),
        ({"ema": {}, "defaults_version": 14}, "sgd", 0.1),
        ({"record": {"smoothness_every": 5}}, "adam", 0.1),
        ({"defaults_version": 9}, "sgd", 0.1),
        ({"defaults_version": 9, "optimizer": {"lr": 1}}, "sgd", 1),
    ],
)
def test_scalp_with_a_target_takes_auto_in_new_runs(values: dict[str, object], optimizer: str, init_std: float) -> None:
    config = resolve_config({"pruning": {"name": "scalp", "target": {"flops": 0.5}}} | values)
    assert (config.optimizer.name, config.pruning.init_std) == (optimizer, init_std)
    assert resolve_config(config_to_dict(config)) == config


def test_what_is_given_stays() -> None:
    given = {"pruning": {"name": "scala", "init_std": 1}, "optimizer": {"lr": 0.5}}
    assert resolve_config(given) == validate_config(given)
    momentum = resolve_config({"pruning": {"name": "scala"}, "optimizer": {"momentum": 0.5}}).optimizer
    assert (momentum.lr, momentum.momentum) == (1.0, 0.5)
    adam = resolve_config({"pruning": {"name": "scala"}, "optimizer": {"name": "adam", "lr": 0.5}}).optimizer
    assert adam.lr == 0.5


@pytest.mark.parametrize("optimizer", SCALED_LAYER_LRS)
def test_scaling_layers_have_rates_for_every_optimizer(optimizer: str) -> None:
    values = flatten_keys(
        config_to_dict(resolve_config({"pruning": {"name": "scala"}, "optimizer": {"name": optimizer}}, 15))
    )
    assert {key: values[key] for key in SCALED_LAYER_LRS[optimizer]} == SCALED_LAYER_LRS[optimizer]


def test_large_inputs_have_a_lower_rate() -> None:
    maxmin, dropout = {"model": {"activation": "maxmin"}}, {"regularizers": [{"name": "dropout"}]}
    assert resolve_with_sgd({}).optimizer.lr == 0.02
    assert resolve_with_sgd(maxmin).optimizer.lr == resolve_with_sgd(maxmin | dropout).optimizer.lr == 0.005
    assert resolve_with_sgd(dropout).optimizer.lr == 0.01
    assert resolve_with_sgd(maxmin | {"optimizer": {"lr": 0.1}}).optimizer.lr == 0.1


def test_sigmoids_have_a_higher_rate_unless_weights_are_penalised_or_scaled() -> None:
    sigmoid = {"model": {"activation": "sigmoid"}}
    assert resolve_with_sgd(sigmoid).optimizer.lr == 0.1
    assert resolve_with_sgd(sigmoid | {"pruning": {"name": "budget", "flops": 0.5}}).optimizer.lr == 0.1
    for more in (
        {"penalties": [{"name": "l2"}]},
        {"regularizers": [{"name": "variational"}]},
        {"pruning": {"name": "norm"}},
    ):
        assert resolve_with_sgd(sigmoid | more).optimizer.lr == 0.02
    assert resolve_with_sgd(sigmoid | {"pruning": {"name": "scala"}}).optimizer.lr == 1.0


def test_the_command_line_counts_as_given() -> None:
    optimizer = load_config(None, ["--pruning.name", "scala", "--optimizer.lr", "0.3"]).optimizer
    assert (optimizer.lr, optimizer.momentum) == (0.3, 0.9)


def test_a_run_goes_on_with_the_defaults_that_it_began_with(tmp_path: Path) -> None:
    values = {"pruning": {"name": "scala"}, "run_dir": str(tmp_path)}
    # What an earlier version understood.
    understood = {"checkpoint": {"every_epochs": 1}, "pruning": {"name": "scala", "attention": False, "init_std": 1}}
    understood |= {"compute": {"backend": "mpi"}} | EARLIER_BUCKETS
    earlier = validate_config(values | {"defaults_version": 4} | understood)
    (tmp_path / CONFIG_FILE).write_text(yaml_without(earlier), encoding="utf-8")
    assert resolve_run_config(values).optimizer.name == "auto"  # nothing has been trained in the folder
    (tmp_path / RECORD_FILE).touch()
    assert load_frozen_config(tmp_path) == resolve_run_config(values) == earlier
    given = {**values, "optimizer": {"lr": 1.0}}
    assert compute_run_id(resolve_run_config(given)) != compute_run_id(earlier)


def test_a_folder_keeps_what_its_user_gave(tmp_path: Path) -> None:
    begun = resolve_config({"accumulate": 4, "run_dir": str(tmp_path)})
    (tmp_path / CONFIG_FILE).write_text(config_to_yaml(begun), encoding="utf-8")
    (tmp_path / RECORD_FILE).touch()
    assert resolve_run_config({"run_dir": str(tmp_path)}).accumulate == 1  # so that the difference is told


def test_a_run_that_began_without_a_bound_on_steps_goes_on_so(tmp_path: Path) -> None:
    values = {"optimizer": {"name": "alrao"}, "run_dir": str(tmp_path)}
    (tmp_path / CONFIG_FILE).write_text(
        yaml_without(validate_config(values | EARLIER_BUCKETS), "clip_units", "lr_min", "backend"), encoding="utf-8"
    )
    (tmp_path / RECORD_FILE).touch()
    assert resolve_run_config(values).optimizer.clip_units is None
    assert resolve_run_config(values) == load_frozen_config(tmp_path)
    assert resolve_config(values).optimizer.clip_units == 1.0
    assert compute_run_id(resolve_config(values)) != compute_run_id(resolve_run_config(values))


LISTS = {"penalties": [{"name": "l1"}], "regularizers": [{"name": "dropconnect"}, {"name": "shade"}]}


def test_sections_in_lists_keep_what_they_meant_when_a_run_began(tmp_path: Path) -> None:
    values = {**LISTS, "run_dir": str(tmp_path)}
    written = yaml_without(
        validate_config(values | EARLIER_BUCKETS), "share", "first_layer", "rate", "logits", "backend"
    )
    (tmp_path / CONFIG_FILE).write_text(written, encoding="utf-8")
    (tmp_path / RECORD_FILE).touch()
    begun = resolve_run_config(values)
    assert begun == load_frozen_config(tmp_path)
    assert begun.penalties[0].share == 1.0
    assert begun.regularizers[0].first_layer
    assert "share" not in str(run_identity(begun))
    given = {**values, "penalties": [{"name": "l1", "share": 0.5}]}
    assert resolve_run_config(given).penalties[0].share == 0.5


def yaml_without(config, *keys: str) -> str:
    """Return what a version would have frozen that had neither these keys nor numbered defaults."""
    config = replace(config, checkpoint=replace(config.checkpoint, every_epochs=1))  # its default then
    lines = config_to_yaml(config).splitlines(keepends=True)
    return "".join(line for line in lines if line.split(":")[0].strip(" -") not in {*keys, "defaults_version"})


def test_new_runs_have_a_tenth_of_a_priors_strength() -> None:
    config = resolve_config(LISTS)
    assert config.penalties[0].share == 0.1
    assert resolve_config(yaml_io.parse_yaml(config_to_yaml(config), "")) == config
    assert compute_run_id(config) != compute_run_id(
        validate_config({**LISTS, "penalties": [{"name": "l1", "share": 1.0}]})
    )


def test_cosine_falls_by_step_in_one_epoch_and_keeps_that_on_resume():
    def values(epochs):
        return {"epochs": epochs, "schedule": {"name": "cosine"}}

    begun = resolve_config(values(1))
    assert LRSchedule(begun.schedule, 1, 100).factor(0, 50) == pytest.approx(0.5)
    assert resolve_for_resume(values(3), begun).schedule.interval == "step"
    assert resolve_config(values(3)).schedule.interval is resolve_config(values(1), 15).schedule.interval is None
