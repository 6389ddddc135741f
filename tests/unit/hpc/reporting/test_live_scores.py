"""The latest scores and short curves in a run's status."""

import json
import math

import pytest

from structlearn.hpc.reporting.live_scores import CURVE_POINTS, live_scores


@pytest.mark.parametrize(
    ("logged", "monitor", "shown"),
    [
        (["epoch", "valid_loss", "valid_accuracy", "train_loss"], "", ["train_loss", "valid_accuracy"]),
        (["valid_accuracy", "valid_loss", "train_loss"], "valid_loss", ["train_loss", "valid_loss"]),
        (["lr", "val_loss", "loss"], "", ["loss", "val_loss"]),
        (["grad_norm", "eval/loss", "Train/Loss"], "", ["Train/Loss", "eval/loss"]),
        (["step", "reward"], "", ["reward"]),
        (["loss"], "loss", ["loss"]),
        (["loss", "grad_norm"], "valid_f1", ["loss"]),
        ([], "", []),
    ],
)
def test_the_loss_and_the_monitored_metric_are_found_by_name(logged, monitor, shown):
    found = live_scores({name: [2.0, 1.0] for name in logged} | {"valid_f1": []}, monitor)
    assert list(found["latest"].items()) == [(name, 1.0) for name in shown]
    assert found["curves"] == {name: [2.0, 1.0] for name in shown}


def test_a_long_curve_becomes_the_means_of_equal_stretches():
    found = live_scores({"loss": range(1000 * CURVE_POINTS)})
    assert found["curves"]["loss"] == pytest.approx([1000 * index + 499.5 for index in range(CURVE_POINTS)], rel=1e-4)
    assert found["latest"]["loss"] == 1000 * CURVE_POINTS - 1


def test_values_that_are_not_finite_are_null():
    found = json.loads(json.dumps(live_scores({"loss": [1.0, math.inf, math.nan]}), allow_nan=False))
    assert found == {"latest": {"loss": None}, "curves": {"loss": [1.0, None, None]}}
