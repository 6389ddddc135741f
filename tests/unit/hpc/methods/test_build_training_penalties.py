"""Whole runs with penalties, in this process: against loops by hand, resumed, pruned, with every optimiser."""

import math

import pytest
import torch
from devices import DEVICE
from torch import nn

from structlearn.hpc import data
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.data import InMemoryLoader
from structlearn.hpc.engine import Engine
from structlearn.hpc.methods import build_model, build_optimizer, build_training
from structlearn.hpc.recovery.resume import restore_checkpoint
from structlearn.hpc.reporting.progress_display import SilentDisplay
from structlearn.hpc.run import build_components
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.task.supervised import SupervisedTask
from structlearn.penalties import penalise

DIGITS = {
    "epochs": 2,
    "model": {"name": "mlp", "widths": [16]},
    "data": {"name": "digits"},
    "record": {"every_steps": 1},
}
NORM = {"name": "norm", "threshold": 0.7, "strength": 0.02}
RUNS = {
    "two of them": {"penalties": [{"name": "l2"}, {"name": "reversed_group_lasso", "factors": "usual"}]},
    "proximal": {"penalties": [{"name": "sparse_group_lasso", "proximal": True, "strength": 1e-3, "mix": 0.2}]},
    "pruned": {"penalties": [{"name": "l1", "strength": 1e-4}], "pruning": NORM},
    "pruned with factors": {"pruning": {**NORM, "factors": "bayesian", "strength": None, "threshold": 1.0}},
    "Adam": {"penalties": [{"name": "group_lasso", "factors": {"head": 0.5}}], "optimizer": {"name": "adam"}},
    "Alrao": {"penalties": [{"name": "group_lasso"}], "optimizer": {"name": "alrao", "momentum": 0.5, "lr_max": 1.0}},
    "scales": {
        "penalties": [{"name": "bn_lasso", "proximal": True, "strength": 0.1}, {"name": "l1"}],
        "model": {"name": "resnet18", "width": 0.0625},
        "data": {"name": "digits", "train_size": 192, "batch_size": 8},
        "epochs": 1,
    },
}


@pytest.fixture(autouse=True)
def _torch_as_before():
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)


def engine_of(run_dir, stop=None, **sections):
    config = validate_config({**DIGITS, **sections, "run_dir": str(run_dir)})
    freeze_config(config)
    engine = Engine(build_components(config, SingleProcess(), stop or StopRequest(), lambda _: None))
    loaded = engine.components.checkpoints.load()
    if loaded is not None:
        restore_checkpoint(engine, loaded)
    return engine


def by_hand(regularise, **sections):
    """The losses of a plain loop, and the network that it ends with; `regularise(model, samples)` before each step."""
    config = validate_config({**DIGITS, **sections})
    torch.set_num_threads(config.compute.threads or torch.get_num_threads())
    dataset = data.load_dataset(config.data, config.seed)
    model = build_model.build_model(config.model, dataset, config.seed).to(DEVICE)
    stepper = build_optimizer.build_optimizer(config.optimizer, model)
    objective = SupervisedTask(dataset.task, DEVICE, torch.float32)
    feed = InMemoryLoader(dataset, config.data, DEVICE, seed=config.seed, rank=0, world_size=1)
    seen = []
    for epoch in range(config.epochs):
        for inputs, targets in feed.epoch_batches(epoch):
            stepper.zero_grad()
            loss, _ = objective.total_loss(model, (inputs, targets))
            loss.backward()
            regularise(model, len(dataset.train))
            stepper.step()
            seen.append(loss.item())
    return seen, model


def weights(model):
    """(weight, P, n) of the linear layers of an mlp."""
    return [
        (each.weight, each.in_features, each.out_features) for each in model.modules() if isinstance(each, nn.Linear)
    ]


@torch.no_grad()
def two_of_them(model, samples):
    for weight, p, _ in weights(model):
        weight.grad.add_(weight, alpha=0.1 * 2 / samples * (p / 2))
    for weight, _, n in weights(model):
        norms = weight.norm(dim=0)
        weight.grad.add_(0.1 * math.sqrt(n) / samples * weight / torch.where(norms > 0, norms, 1.0))


@torch.no_grad()
def all_squares(model, samples):
    for weight, _, _ in weights(model):
        weight.grad.add_(weight, alpha=2 * 0.001)


def test_a_run_with_l2_does_bit_for_bit_what_a_loop_by_hand_does(tmp_path):
    """It is also weight decay of twice the strength, but for biases."""
    sections = {"penalties": [{"name": "l2", "factors": "usual", "strength": 0.001}]}
    engine = engine_of(tmp_path / "run", **sections)
    assert engine.run(SilentDisplay()) == "done"
    seen, model = by_hand(all_squares, **sections)
    assert engine.state.record["steps"].columns["loss"] == seen
    for one, other in zip(engine.components.model.parameters(), model.parameters(), strict=True):
        assert torch.equal(one, other)


def test_a_run_with_two_penalties_does_what_a_loop_by_hand_does(tmp_path):
    engine = engine_of(tmp_path / "run", **RUNS["two of them"])
    assert engine.run(SilentDisplay()) == "done"
    seen, model = by_hand(two_of_them, **RUNS["two of them"])
    assert engine.state.record["steps"].columns["loss"] == pytest.approx(seen, rel=1e-4)
    for one, other in zip(engine.components.model.parameters(), model.parameters(), strict=True):
        torch.testing.assert_close(one, other, rtol=0, atol=1e-5)
    plain, _ = by_hand(lambda *_: None)
    assert max(abs(a - b) for a, b in zip(seen, plain, strict=True)) > 0.001  # the penalties did something


@pytest.mark.parametrize("name", RUNS)
def test_a_stopped_and_resumed_run_ends_bit_identical(name, tmp_path):
    """Penalties carry nothing; the network that they are on comes back, cut or not."""

    class Soon:
        requested = False

    whole = engine_of(tmp_path / "whole", **RUNS[name])
    assert whole.run(SilentDisplay()) == "done"
    stop = Soon()
    engine = engine_of(tmp_path / "broken", stop, **RUNS[name])
    before = engine.components.callbacks.after_step

    def after_step(step):
        before(step)
        stop.requested = step >= 20

    engine.components.callbacks.after_step = after_step
    assert engine.run(SilentDisplay()) == "stopped"
    engine = engine_of(tmp_path / "broken", **RUNS[name])
    assert engine.state.progress.step >= 20
    assert engine.run(SilentDisplay()) == "done"
    one, other = whole.components.model.state_dict(), engine.components.model.state_dict()
    assert one.keys() == other.keys()
    assert all(torch.equal(value, other[key]) for key, value in one.items())
    assert whole.state.record["epochs"].columns["train_loss"] == engine.state.record["epochs"].columns["train_loss"]


def test_proximal_steps_of_a_run_make_exact_zeros(tmp_path):
    zeros = {}
    for proximal in (True, False):
        sections = {"penalties": [{"name": "l1", "strength": 1e-3, "factors": "usual", "proximal": proximal}]}
        engine = engine_of(tmp_path / str(proximal), **sections)
        assert engine.run(SilentDisplay()) == "done"
        zeros[proximal] = [int((weight == 0).sum()) for weight, _, _ in weights(engine.components.model)]
    assert all(zero > 0 for zero in zeros[True])
    assert zeros[False] == [0, 0]


def test_when_pruning_cuts_the_penalties_go_on_with_what_is_left(tmp_path):
    engine = engine_of(tmp_path / "run", **RUNS["pruned"])
    (penalty,) = engine.components.training.acting
    whole = penalty._current_penalty()
    assert engine.run(SilentDisplay()) == "done"
    assert sum(engine.components.training.pruner.structure.widths.values()) < 16
    assert penalty._current_penalty() is not whole
    fresh = penalise(engine.components.model, "l1", strength=1e-4)
    assert penalty.value() == fresh.value()


def test_norm_prunes_with_bayesian_factors_over_the_number_of_samples(tmp_path):
    engine = engine_of(tmp_path / "run", **RUNS["pruned with factors"])
    pruner, samples = engine.components.training.pruner, len(data.load_dataset(engine.components.config.data, 0).train)
    assert (pruner.factors, pruner.strength) == ("bayesian", 1 / samples)
    total = sum(math.sqrt(p * (p + 1)) * weight.norm(dim=1).sum() for weight, p, _ in weights(engine.components.model))
    assert pruner.penalty().item() == pytest.approx(total.item() / samples, rel=1e-5)
    assert engine.run(SilentDisplay()) == "done"
    assert sum(pruner.structure.widths.values()) < 16


def test_without_a_strength_it_is_a_tenth_over_the_samples(tmp_path):
    engine = engine_of(tmp_path / "run", penalties=[{"name": "l1"}, {"name": "l2", "strength": 0.5}])
    samples = len(data.load_dataset(engine.components.config.data, 0).train)
    assert [each.strength for each in engine.components.training.acting] == [0.1 / samples, 0.5]


def test_of_a_text_each_character_is_an_answer(tmp_path):
    for part in ("train", "valid", "test"):
        (tmp_path / f"{part}.txt").write_text("to be or not to be, that is the question. " * 200)
    text = {"name": "text", "root": str(tmp_path)}
    config = validate_config({"data": text, "model": {"name": "lstm"}})
    dataset = data.load_dataset(config.data, 0)
    assert dataset.target_count == dataset.train.targets.numel() > len(dataset.train)


def test_layers_of_alrao_have_the_names_that_they_have_without(tmp_path):
    found = []
    for name in ("sgd", "alrao"):
        penalties = [{"name": "l1", "factors": {"head": 2}}]
        config = validate_config({**DIGITS, "optimizer": {"name": name}, "penalties": penalties})
        dataset = data.load_dataset(config.data, config.seed)
        methods = build_training.configured_methods(config)
        training = build_training.build_training(
            config, methods, dataset, torch.zeros(2, *dataset.input_shape), dataset.task, 10
        )
        training.begin(build_optimizer.build_optimizer(config.optimizer, training.model))
        (penalty,) = training.acting
        found.append(penalty.layers)
    assert found == [["head"], ["head"]]
    weight = training.model.heads.weight.detach()
    assert penalty.value().item() == pytest.approx(0.02 * weight.abs().sum().item(), rel=1e-5)


@pytest.mark.parametrize(
    ("penalty", "says"),
    [
        ({"name": "bn_lasso"}, r"penalties\.1: bn_lasso does not suit this model: .* BatchNorm"),
        ({"name": "l1", "factors": {"haed": 1}}, r"penalties\.1: l1 does not .* 'haed' \(did you mean 'head'\?\)"),
    ],
)
def test_what_the_network_does_not_have_is_told(penalty, says, tmp_path):
    with pytest.raises(ConfigError, match=says):
        engine_of(tmp_path / "run", penalties=[{"name": "l2"}, penalty])
