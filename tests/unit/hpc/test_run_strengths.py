"""`strength: auto` in a run: its record, its report, and what it depends on."""

import importlib
from pathlib import Path

import numpy as np
import pytest
import torch

from structlearn import analysis
from structlearn.analysis.plots.learning_curves import learning_curves
from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.runtime.errors import ConfigError

COLUMNS = ["shade_strength", "dropout_rate"]
DROPOUT = {"name": "dropout", "rate": "auto"}
COMMON = {
    "epochs": 8,
    "data": {"name": "digits", "train_size": 64, "batch_size": 8},
    "regularizers": [{"name": "shade", "strength": "auto"}, {"name": "reve"}, DROPOUT],
}
"""8 steps an epoch."""


@pytest.fixture(scope="module")
def run():
    threads = torch.get_num_threads()
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(Path(__file__).parents[2] / "support")
        make = importlib.import_module("auto_runs").Run
        yield lambda folder, **sections: make(folder, **COMMON | sections)
    torch.set_num_threads(threads)


@pytest.fixture(scope="module")
def whole(run, tmp_path_factory):
    return run(tmp_path_factory.mktemp("strengths")).train()


def expected_vetoes(run):
    """Return for each epoch after the first whether the accuracy before it has fallen by 2 %."""
    accuracies = np.array(run.epochs["valid_accuracy"][:-1])
    return (accuracies <= 0.98 * np.maximum.accumulate(accuracies)).tolist()


def test_each_recorded_rate_follows_from_the_recorded_losses_before_it(whole):
    epochs, gap, progress = whole.epochs, 0.25, 0.25
    seen = []
    for rate, train_loss, valid_loss in zip(
        *map(epochs.get, ("dropout_rate", "train_loss", "valid_loss")), strict=True
    ):
        assert rate / (1 - rate) == pytest.approx(2 * min(gap, progress) / 2)
        gap = (gap + max(0.25, valid_loss - train_loss)) / 2
        seen.append(valid_loss)
        progress = seen[0] - min(seen) if seen[1:] else progress
    assert epochs["shade_strength"][0] == 0 < epochs["shade_strength"][1]
    assert [strength == 0 for strength in epochs["shade_strength"][1:]] == expected_vetoes(whole)


def test_a_falling_accuracy_vetoes_shade_also_after_a_stop(run, tmp_path):
    sections = {"epochs": 12, "optimizer": {"name": "adam", "lr": 0.1}}
    whole = run(tmp_path / "whole", **sections).train()
    vetoes = expected_vetoes(whole)
    assert [strength == 0 for strength in whole.epochs["shade_strength"][1:]] == vetoes
    run(tmp_path / "stopped", **sections).train(stop_after=8 * vetoes.index(True) + 3)
    run(tmp_path / "stopped", **sections).train().assert_same_bits(whole)


def test_a_run_that_stops_in_and_between_epochs_has_the_same_bits(run, whole, tmp_path):
    for step in (13, 40):
        run(tmp_path).train(stop_after=step)
    run(tmp_path).train().assert_same_bits(whole)


def test_the_report_has_a_panel_for_each_strength_and_other_runs_have_no_such_columns(run, whole, tmp_path):
    plain = run(tmp_path, regularizers=[], epochs=1).train()
    assert not set(COLUMNS) & set(analysis.load(plain.run_dir).epochs)
    for records in (analysis.load(whole.run_dir), analysis.load([whole.run_dir, plain.run_dir])):
        assert records.epochs[COLUMNS].dropna().to_dict("list") == {name: whole.epochs[name] for name in COLUMNS}
        titles = {each.get_title("left") for each in learning_curves(records.epochs, records.runs).axes}
        assert {"SHADE strength", "dropout rate"} <= titles


@pytest.mark.parametrize(
    "optimizer", [{"name": "auto", "lr_scale": 8}, {"name": "adam", "lr": 0.02}], ids=lambda each: each["name"]
)
def test_weight_decay_and_a_penalty_are_recorded_and_resume_with_the_same_bits(run, optimizer, tmp_path):
    """Both wait for overfitting. With its low rate for batches of two, `auto` would not get there in 100 steps."""
    sections = {
        "epochs": 20,
        "data": {"name": "digits", "train_size": 10, "batch_size": 2},
        "model": {"name": "mlp", "widths": [128]},
        "optimizer": optimizer | {"weight_decay": "auto"},
        "penalties": [{"name": "l2", "strength": "auto"}],
        "regularizers": [],
    }
    whole = run(tmp_path / "whole", **sections).train()
    for name in ("weight_decay", "penalty_strength"):
        assert whole.epochs[name][0] == 0 < whole.epochs[name][-2]
    run(tmp_path / "stopped", **sections).train(stop_after=92)
    run(tmp_path / "stopped", **sections).train().assert_same_bits(whole)


def test_units_are_pruned_under_all_three_and_the_run_resumes_with_the_same_bits(run, tmp_path):
    keys = {"epochs": 4, "pruning": {"name": "budget", "flops": 0.5}}
    pruned = run(tmp_path / "whole", **keys).train()
    assert pruned.epochs["parameters"][-1] < 0.55 * (65 * 24 + 25 * 10)
    assert min(pruned.parts.training.strengths.values()) > 0
    run(tmp_path / "stopped", **keys).train(stop_after=13)
    run(tmp_path / "stopped", **keys).train().assert_same_bits(pruned)


def test_a_loss_that_is_a_sum_is_refused(run, tmp_path):
    with pytest.raises(ConfigError, match="loss: it is a sum over samples, but auto"):
        run(tmp_path, loss={"name": "torch.nn:CrossEntropyLoss", "reduction": "sum"})


def regression(run, folder, *, unit=1.0, test_seed=1):
    (folder / "data").mkdir(parents=True)
    for name, seed in (("train", 0), ("test", test_seed)):
        random = np.random.default_rng(seed)
        x = random.normal(size=(600, 30))
        rows = np.column_stack([x, unit * (x[:, 0] + 0.8 * random.normal(size=600))])
        header = ",".join([*(f"x{number}" for number in range(30)), "y"])
        np.savetxt(folder / "data" / f"{name}.csv", rows, delimiter=",", header=header, comments="")
    data = {"name": "tabular", "root": str(folder / "data"), "target": "y", "task": "regression"}
    return (
        run(
            folder / "run",
            data=data | {"batch_size": 16, "validation": 0.3, "standardize_targets": True},
            regularizers=[DROPOUT],
            optimizer={"name": "adam", "lr": 0.005},
            model={"name": "mlp", "widths": [256]},
        )
        .train()
        .epochs
    )


def test_neither_the_unit_of_targets_nor_test_samples_change_the_rate(run, tmp_path):
    first = regression(run, tmp_path / "first")
    assert len(set(first["dropout_rate"])) > 2
    assert regression(run, tmp_path / "unit", unit=1024)["dropout_rate"] == pytest.approx(
        first["dropout_rate"], rel=1e-3
    )
    other = regression(run, tmp_path / "test", test_seed=2)
    assert other["test_loss"] != first["test_loss"]
    assert other["dropout_rate"] == first["dropout_rate"]


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"data": {"name": "digits", "validation": 0}}, "regularizers.2: auto sets .* data.validation is 0"),
        ({"penalties": [{"name": "group_lasso", "strength": "auto"}]}, "penalties.0.strength: got auto; auto is for"),
        ({"optimizer": {"name": "alrao", "weight_decay": "auto"}}, "optimizer.weight_decay: got auto; auto is for"),
        ({"penalties": [{"name": name, "strength": "auto"} for name in ("l1", "l2")]}, "penalties.1.strength: two pen"),
        (
            {"regularizers": [{"name": "shade", "strength": "automatic"}]},
            "regularizers.0.strength: .* number or auto",
        ),
    ],
)
def test_what_auto_cannot_do_is_refused(keys, message, tmp_path):
    with pytest.raises(ConfigError, match=message):
        check_config(validate_config({**COMMON, "model": {"name": "mlp"}, "run_dir": str(tmp_path), **keys}), 1, 1)
