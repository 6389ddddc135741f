"""Cheap cases of the screen in tests/stress/defaults: the defaults learn many classes, or the run warns."""

from functools import cache

import numpy as np
import pytest
import torch
from torch import nn

import structlearn
from structlearn import methods
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.reporting.lagging_average import lagging_average_warning
from structlearn.hpc.run_warnings import read_warnings_and_notes

pytestmark = pytest.mark.cpu("the accuracies are those of a CPU's random numbers")
SGD = {"optimizer": {"name": "sgd", "lr": 0.4, "momentum": 0.9}, "schedule": {"name": "cosine", "interval": "step"}}


@cache
def clusters(classes, count, noise):
    generator = torch.Generator().manual_seed(0)
    means, labels = torch.randn(classes, 16, generator=generator), torch.arange(count) % classes
    return means[labels] + noise * torch.randn(count, 16, generator=generator), labels


def train(run_dir, classes=1000, count=4000, train_noise=0.3, **keys):
    """Return a run's test accuracy and its warnings."""
    held_out = clusters(classes, 1000, 0.31)
    data = {"train": clusters(classes, count, train_noise), "valid": clusters(classes, 1000, 0.29), "test": held_out}
    keys = {"epochs": 4, "model": {"name": "mlp", "widths": [64], "norm": "batch"}, "progress": "none"} | keys
    summary = structlearn.train(run_dir=str(run_dir), data={"name": data, "batch_size": 100}, **keys)
    return summary["test_accuracy"], read_warnings_and_notes(run_dir)[0]


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    accuracy, _ = train(tmp_path_factory.mktemp("plain"), **SGD)
    assert accuracy > 0.9
    return accuracy


@pytest.mark.parametrize(
    "pruning",
    [{"name": "scalp"}, {"name": "scalp", "target": {"flops": 0.75}}, {"name": "norm", "strength": 0.001}],
    ids=["scalp", "scalp with a target", "norm"],
)
def test_a_pruner_is_near_its_optimizer_alone(pruning, plain, tmp_path):
    accuracy, warnings = train(tmp_path, pruning=pruning, **SGD)
    assert accuracy > plain - 0.05
    assert not any("scaled layers" in text for text in warnings)


def test_the_published_scaling_fails_and_names_the_remedy(tmp_path):
    accuracy, warnings = train(tmp_path, pruning={"name": "scalp", "init_std": 1}, **SGD)
    assert accuracy < 0.1
    assert sum("1,000 outputs" in text and "init_std: 0.1" in text for text in warnings) == 1


def test_default_alrao_is_near_the_published_form():
    inputs, labels = clusters(300, 3000, 0.6)

    def accuracy(**options):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(16, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 300))
        run = structlearn.prepare(model, methods.alrao(heads=3, **options), example=inputs[:2])
        optimizer = run.optimizer()
        for rows in torch.randperm(2700).split(50):
            run.loss(run.model(inputs[rows]), labels[rows]).backward()
            optimizer.step()
            optimizer.zero_grad()
        return (run.model.eval()(inputs[2700:]).argmax(1) == labels[2700:]).float().mean().item()

    published = accuracy(clip_units=None, rescue=False)
    assert published > 0.3
    assert accuracy() > published - 0.05


def test_a_strength_that_augmentation_keeps_off_gets_one_warning(tmp_path):
    shade = [{"name": "shade", "strength": "auto"}]
    _, warnings = train(tmp_path, 10, 2000, train_noise=1.5, epochs=5, regularizers=shade, **SGD)
    assert [text.split()[0] for text in warnings] == ["shade_strength"]


def test_a_layer_that_magnitude_empties_gets_a_warning(tmp_path):
    _, warnings = train(tmp_path, 10, 200, epochs=1, sparsity={"name": "magnitude", "scope": "global"}, **SGD)
    assert sum("sparsity.scope: layer" in text for text in warnings) == 1


@pytest.mark.parametrize(
    ("sparsity", "outputs", "expected"),
    [({}, 100, 1), ({}, 10, 0), ({"name": "snip"}, 100, 0), ({"layers": ["0"]}, 100, 0)],
)
def test_a_random_mask_on_many_regression_outputs_gets_a_warning(sparsity, outputs, expected, tmp_path):
    model, inputs = nn.Sequential(nn.Linear(16, 8), nn.ReLU(), nn.Linear(8, outputs)), torch.randn(60, 16)
    keys = {"model": model, "data": (inputs, inputs @ torch.randn(16, outputs)), "epochs": 1, "progress": "none"}
    structlearn.train(run_dir=str(tmp_path), sparsity={"name": "random", "share": 0.5} | sparsity, **keys, **SGD)
    assert sum(text.startswith("sparsity.name") for text in read_warnings_and_notes(tmp_path)[0]) == expected


@pytest.mark.parametrize("key", ["ema", "swa"])
def test_an_average_of_a_model_that_still_learns_fast_gets_a_warning(key, tmp_path):
    _, warnings = train(tmp_path, optimizer={"name": "sgd", "lr": 0.1}, **{key: {}})
    assert [text.partition(":")[0] for text in warnings] == [key]
    config, steps = resolve_config({key: {}}), np.arange(1, 5) * 100
    assert not lagging_average_warning(config, steps, np.array([2.0, np.nan, 1.0, 0.99]))
    assert not lagging_average_warning(resolve_config({}), steps, np.array([8.0, 4.0, 2.0, 1.0]))


def test_scaled_layers_adapt_under_every_set_of_defaults(tmp_path):
    accuracy, _ = train(tmp_path, pruning={"name": "scalp", "init_std": 0.1}, defaults_version=14, **SGD)
    assert accuracy > 0.8
