"""Latency budgets, on a simulated device whose clock only the layers of a model advance."""

import copy
import random

import pytest
import torch
from budget_loops import STEPS, UNTIL, Residual, mlp, prepared, problem, train
from devices import rng_state
from torch import nn

from structlearn import methods as m
from structlearn.budget import latency
from structlearn.interfaces.process_group import Collectives


class Device:
    """A layer takes a fixed time to launch, and computes blocks of 16 outputs. Every seventh call is disturbed."""

    def __init__(self):
        self.now, self.slowness, self.calls, self.batch_sizes = 0.0, 1.0, 0, set()

    def seconds(self, model, batch_size=6):
        layers = [each.weight.shape for each in model if isinstance(each, nn.Linear)]
        return self.slowness * sum(2e-4 + 5e-8 * batch_size * -(-rows // 16) * 16 * columns for rows, columns in layers)

    def call(self, model, arguments):
        assert not model.training
        assert not torch.is_grad_enabled()
        random.random(), torch.rand(())
        self.calls += 1
        self.batch_sizes.add(len(arguments[0]))
        self.now += self.seconds(model, len(arguments[0])) * (3 if self.calls % 7 == 0 else 1)


@pytest.fixture
def device(monkeypatch):
    device = Device()
    monkeypatch.setattr(latency, "perf_counter", lambda: device.now)
    monkeypatch.setattr(latency, "call_with_arguments", device.call)
    return device


@pytest.fixture
def task():
    return problem()._replace(model=mlp(256, 256))


@pytest.mark.parametrize(("size", "batch_size"), [(0.25, None), (0.25, 1), (0.6, 20), ("3ms", None), ("3ms", 20)])
def test_the_exported_model_is_just_fast_enough(size, batch_size, device, task):
    run = prepared(task, m.budget(latency=size, latency_batch_size=batch_size, until_step=UNTIL))
    model = train(run, run.optimizer(), task).export_model()
    limit = 3e-3 if size == "3ms" else size * device.seconds(task.model, batch_size or 6)
    assert 0.93 * limit <= device.seconds(model, batch_size or 6) <= limit
    assert device.batch_sizes == {batch_size or 6}


def test_a_fraction_holds_when_the_device_changes_its_speed_or_the_training_resumes_on_another(device, task):
    runs = [prepared(task, m.budget(latency=0.3, until_step=UNTIL)) for _ in range(2)]
    state = copy.deepcopy(train(runs[0], runs[0].optimizer(), task, range(7)).state_dict())
    device.slowness = 3.0
    optimizer = runs[1].optimizer()
    runs[1].load_state_dict(state)
    device.slowness = 0.5
    model = train(runs[1], optimizer, task, range(7, STEPS)).export_model()
    assert 0.93 * 0.3 <= device.seconds(model) / device.seconds(task.model) <= 0.3


def test_one_disturbed_measurement_does_not_cut_too_much(device, task, monkeypatch):
    run = prepared(task, m.budget(latency=0.4, until_step=UNTIL))
    optimizer, measure = run.optimizer(), run.pruner.limit.measure
    timed, factors = measure.rough_size_after, iter([30.0])  # for the current model, whose plan is empty
    monkeypatch.setattr(measure, "rough_size_after", lambda plan: (1.0 if plan else next(factors, 1.0)) * timed(plan))
    model = train(run, optimizer, task).export_model()
    assert 0.93 * 0.4 <= device.seconds(model) / device.seconds(task.model) <= 0.4
    assert next(factors, None) is None


def test_a_slow_model_is_called_few_times_and_not_at_all_in_fine_tuning(device, task):
    device.slowness = 1000.0
    run = prepared(task, m.budget(latency=0.3, until_step=UNTIL))
    optimizer = run.optimizer()
    assert device.calls <= 20
    train(run, optimizer, task)
    assert (calls := device.calls) <= 200
    train(run, optimizer, task).export_model()
    assert device.calls == calls


def test_measuring_draws_no_random_numbers(device, task):
    run = prepared(task, m.budget(latency=0.3))
    python_state, torch_state = random.getstate(), rng_state()
    run.optimizer()
    assert device.calls
    assert random.getstate() == python_state
    torch.testing.assert_close(rng_state(), torch_state)


def test_an_impossible_latency_is_refused_with_the_shortest(device, task):
    with pytest.raises(ValueError, match=rf"0.1 ms cannot be reached.* {device.seconds(mlp(1, 1)) * 1e3:.3g} ms"):
        prepared(task, m.budget(latency="100us")).optimizer()


def test_the_times_of_rank_0_decide_on_a_refusal(device, task, monkeypatch):
    monkeypatch.setattr(Collectives, "broadcast_value", lambda _, times: [10 * each for each in times])
    with pytest.raises(ValueError, match="cannot be reached"):
        prepared(task, m.budget(latency="3ms")).optimizer()


def test_a_real_clock_times_a_model_with_named_arguments(monkeypatch):
    monkeypatch.setattr(latency, "BURST_SECONDS", 0.0)
    task, sizes = problem("bert"), set()
    task.model.classifier.register_forward_hook(lambda _module, _inputs, output: sizes.add(len(output)))
    run = prepared(task, m.budget(latency="100s", latency_batch_size=9))
    run.optimizer()
    assert 9 in sizes
    assert run.pruner.limit.measure.full > 0


def launch_seconds(model, _batch_size=None):
    """Return the time on a device that is bound by kernel launches: widths change it by less than 2 %."""
    sizes = [layer.weight.numel() for layer in model.modules() if isinstance(layer, nn.Linear)]
    return sum(1e-2 + 1e-7 * size for size in sizes if size)


def test_a_refusal_names_the_batch_size_and_its_option(device, task):
    device.seconds = launch_seconds
    with pytest.raises(ValueError, match=r"timed on a batch of 6\..* latency_batch_size"):
        prepared(task._replace(model=mlp(32, 32)), m.budget(latency=0.5)).optimizer()


@pytest.mark.parametrize(("size", "blocks_left"), [(0.58, 2), (0.6, 3), (0.7, 3)])
def test_widths_stay_if_only_removing_blocks_saves_time(size, blocks_left, device, task):
    device.seconds = launch_seconds
    blocks = [Residual(nn.Linear(32, 48), nn.ReLU(), nn.Linear(48, 32)) for _ in range(6)]
    task = task._replace(model=nn.Sequential(nn.Linear(8, 32), *blocks, nn.Linear(32, 3)))
    run = prepared(task, m.budget(latency=size, until_step=UNTIL))
    model = train(run, run.optimizer(), task).export_model()
    widths = [layer.out_features for layer in model.modules() if isinstance(layer, nn.Linear)]
    assert widths == [32, *[48, 32] * blocks_left, 3]
