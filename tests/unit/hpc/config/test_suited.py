"""Defaults that depend on other keys, and runs that began when defaults were others."""

from pathlib import Path

import pytest

from structlearn.hpc.config import yamls
from structlearn.hpc.config.folder import CONFIG, RECORD, configured, frozen
from structlearn.hpc.config.read import flatten, identity, read, run_id, to_values, to_yaml, understood, validate
from structlearn.hpc.config.suited import SCALED


@pytest.mark.parametrize("method", ["scala", "scalp"])
def test_scaling_layers_train_with_the_rate_1(method: str) -> None:
    optimizer = understood({"pruning": {"name": method}}).optimizer
    assert (optimizer.lr, optimizer.momentum) == (1.0, 0.0)


def test_what_is_given_stays() -> None:
    given = {"pruning": {"name": "scala"}, "optimizer": {"lr": 0.5}}
    assert understood(given) == validate(given)
    momentum = understood({"pruning": {"name": "scala"}, "optimizer": {"momentum": 0.5}}).optimizer
    assert (momentum.lr, momentum.momentum) == (1.0, 0.5)
    adam = understood({"pruning": {"name": "scala"}, "optimizer": {"name": "adam", "lr": 0.5}}).optimizer
    assert adam.lr == 0.5


@pytest.mark.parametrize("optimizer", SCALED)
def test_scaling_layers_have_rates_for_every_optimizer(optimizer: str) -> None:
    values = flatten(to_values(understood({"pruning": {"name": "scala"}, "optimizer": {"name": optimizer}})))
    assert {key: values[key] for key in SCALED[optimizer]} == SCALED[optimizer]


def test_large_inputs_have_a_lower_rate() -> None:
    maxmin, dropout = {"model": {"activation": "maxmin"}}, {"regularizers": [{"name": "dropout"}]}
    assert understood({}).optimizer.lr == 0.02
    assert understood(maxmin).optimizer.lr == understood(maxmin | dropout).optimizer.lr == 0.005
    assert understood(dropout).optimizer.lr == 0.01
    assert understood(maxmin | {"optimizer": {"lr": 0.1}}).optimizer.lr == 0.1


def test_sigmoids_have_a_higher_rate_unless_weights_are_penalised_or_scaled() -> None:
    sigmoid = {"model": {"activation": "sigmoid"}}
    assert understood(sigmoid).optimizer.lr == 0.1
    for more in (
        {"penalties": [{"name": "l2"}]},
        {"regularizers": [{"name": "variational"}]},
        {"pruning": {"name": "norm"}},
    ):
        assert understood(sigmoid | more).optimizer.lr == 0.02
    assert understood(sigmoid | {"pruning": {"name": "scala"}}).optimizer.lr == 1.0


def test_the_command_line_counts_as_given() -> None:
    optimizer = read(None, ["--pruning.name", "scala", "--optimizer.lr", "0.3"]).optimizer
    assert (optimizer.lr, optimizer.momentum) == (0.3, 0.9)


def test_a_run_goes_on_with_the_defaults_that_it_began_with(tmp_path: Path) -> None:
    values = {"pruning": {"name": "scala"}, "run_dir": str(tmp_path)}
    earlier = validate(values)  # what an earlier version understood
    (tmp_path / CONFIG).write_text(to_yaml(earlier), encoding="utf-8")
    assert configured(values).optimizer.lr == 1.0  # nothing has been trained in the folder
    (tmp_path / RECORD).touch()
    assert frozen(tmp_path) == configured(values) == earlier
    given = {**values, "optimizer": {"lr": 1.0}}
    assert run_id(configured(given)) != run_id(earlier)


def test_a_folder_keeps_what_its_user_gave(tmp_path: Path) -> None:
    begun = understood({"accumulate": 4, "run_dir": str(tmp_path)})
    (tmp_path / CONFIG).write_text(to_yaml(begun), encoding="utf-8")
    (tmp_path / RECORD).touch()
    assert configured({"run_dir": str(tmp_path)}).accumulate == 1  # so that the difference is told


def test_a_run_that_began_without_a_bound_on_steps_goes_on_so(tmp_path: Path) -> None:
    values = {"optimizer": {"name": "alrao"}, "run_dir": str(tmp_path)}
    lines = to_yaml(validate(values)).splitlines(keepends=True)
    (tmp_path / CONFIG).write_text("".join(line for line in lines if "clip_units" not in line), encoding="utf-8")
    (tmp_path / RECORD).touch()
    assert configured(values).optimizer.clip_units is None
    assert configured(values) == frozen(tmp_path)
    assert understood(values).optimizer.clip_units == 1.0
    assert run_id(understood(values)) != run_id(configured(values))


LISTS = {"penalties": [{"name": "l1"}], "regularizers": [{"name": "dropconnect"}, {"name": "shade"}]}


def test_sections_in_lists_keep_what_they_meant_when_a_run_began(tmp_path: Path) -> None:
    values = {**LISTS, "run_dir": str(tmp_path)}
    written = flatten_lists(
        to_yaml(validate(values)), {"share", "first_layer", "logits"}
    )  # by a version without these keys
    (tmp_path / CONFIG).write_text(written, encoding="utf-8")
    (tmp_path / RECORD).touch()
    begun = configured(values)
    assert begun == frozen(tmp_path)
    assert begun.penalties[0].share == 1.0
    assert begun.regularizers[0].first_layer
    assert "share" not in str(identity(begun))
    given = {**values, "penalties": [{"name": "l1", "share": 0.5}]}
    assert configured(given).penalties[0].share == 0.5


def flatten_lists(text: str, without: set[str]) -> str:
    return "".join(line for line in text.splitlines(keepends=True) if line.split(":")[0].strip(" -") not in without)


def test_new_runs_have_a_tenth_of_a_priors_strength() -> None:
    config = understood(LISTS)
    assert config.penalties[0].share == 0.1
    assert understood(yamls.parse(to_yaml(config), "")) == config
    assert run_id(config) != run_id(validate({**LISTS, "penalties": [{"name": "l1", "share": 1.0}]}))
