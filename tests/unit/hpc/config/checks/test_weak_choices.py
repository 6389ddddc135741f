"""Weak choices are told when a run starts."""

from typing import Any

import pytest

from structlearn.hpc.config.checks.weak_choices import weak_choice_warnings
from structlearn.hpc.config.loading import resolve_config
from tests.support.with_sgd import resolve_with_sgd

AUTO = {"name": "shade", "strength": "auto"}
SUM = {"name": "downpour", "tau": 10, "updates": "sum"}
DEEP = {"activation": "tanh", "widths": [8] * 6}


@pytest.mark.parametrize(
    ("values", "ranks", "words"),
    [
        ({"optimizer": {"name": "alrao-adam", "lr_max": 10}}, 1, "optimizer.name: alrao-adam"),
        ({"pruning": {"name": "scalp"}, "optimizer": {"lr": 0.02}}, 1, "optimizer.lr: 0.02 is low"),
        ({"pruning": {"name": "norm"}, "penalties": [{"name": "l2"}]}, 1, "penalties add to"),
        ({"regularizers": [AUTO], "epochs": 1}, 1, "regularizers.0: auto adjusts the strength only after"),
        ({"optimizer": {"name": "adam", "weight_decay": "auto"}, "epochs": 2}, 1, "this run has 2;"),
        ({"regularizers": [AUTO], "epochs": 20, "evaluation": {"every_epochs": 6}}, 1, "this run has 4;"),
        ({"regularizers": [AUTO], "steps": 10_000, "evaluation": {"every_steps": 4000}}, 1, "this run has 3;"),
        ({"exchange": SUM}, 4, "steps of 4 ranks"),
        ({"exchange": {**SUM, "master": "own"}}, 4, "steps of 3 ranks"),
        ({"model": DEEP}, 1, "gradients grow through 6 layers of tanh"),
        ({"model": {"name": "cnn", "activation": "sigmoid", "hidden": [8] * 3}}, 1, "gradients vanish through 6"),
        ({"model": {"name": "alexnet", "activation": "tanh", "stem": "imagenet"}}, 1, "through 7 layers"),
    ],
)
def test_weak_choices_are_told(values: dict[str, Any], ranks: int, words: str) -> None:
    (text,) = weak_choice_warnings(resolve_with_sgd(values), ranks, 10_000)
    assert words in text


@pytest.mark.parametrize(
    ("values", "ranks"),
    [
        ({}, 4),
        ({"model": {"activation": "sigmoid"}}, 1),
        ({"model": {"name": "alexnet", "activation": "tanh"}}, 1),
        ({"model": {**DEEP, "activation": "relu"}}, 1),
        ({"model": {**DEEP, "batch_norm": True}}, 1),
        ({"model": {**DEEP, "initialisation": "edge"}}, 1),
        ({"model": {**DEEP, "weights": "runs/other"}}, 1),
        ({"model": DEEP, "pruning": {"name": "scala"}}, 1),
        ({"pruning": {"name": "scala"}}, 1),
        ({"pruning": {"name": "scalp"}, "optimizer": {"name": "adam"}}, 1),
        ({"optimizer": {"name": "alrao"}}, 2),
        ({"optimizer": {"name": "alrao-adam"}}, 1),
        ({"exchange": {"name": "downpour", "tau": 10}}, 4),
        ({"regularizers": [AUTO], "steps": 10_000}, 1),
        ({"regularizers": [{"name": "shade"}], "epochs": 1}, 1),
        ({"exchange": SUM}, 1),
        ({"exchange": SUM, "optimizer": {"momentum": 0.0}}, 4),
    ],
)
def test_other_choices_are_not(values: dict[str, Any], ranks: int) -> None:
    assert not list(weak_choice_warnings(resolve_config(values), ranks, 10_000))


def test_a_short_run_is_told_where_scaled_layers_start_slowly() -> None:
    scaled = {"pruning": {"name": "scala", "init_std": 1}}
    (text,) = weak_choice_warnings(resolve_with_sgd(scaled), 1, 400)
    assert text.startswith("400 steps are few")
    assert "give pruning.init_std: 0.1" in text
    assert not list(weak_choice_warnings(resolve_with_sgd({"pruning": {"name": "scala"}}), 1, 400))
    with_momentum = resolve_with_sgd(scaled | {"optimizer": {"lr": 0.1, "momentum": 0.9}})
    assert list(weak_choice_warnings(with_momentum, 1, 400)) == [text]
    assert not list(weak_choice_warnings(with_momentum, 1, 400, adapted_outputs=1000))
    unnormalized = {"pruning": {"name": "scala", "batch_norm": False, "init_std": 0.2}}
    ignored, slow = weak_choice_warnings(resolve_with_sgd(unnormalized), 1, 400)
    assert ignored.startswith("pruning.init_std: it has no effect")
    assert list(weak_choice_warnings(resolve_with_sgd(unnormalized), 1, 400, adapted_outputs=100)) == [slow]
    assert slow.startswith("400 steps are few")
    assert "init_std" not in slow
    for values in ({}, scaled | {"optimizer": {"name": "adam"}}, scaled | {"optimizer": {"momentum": 0.9}}):
        assert not list(weak_choice_warnings(resolve_with_sgd(values), 1, 400))
