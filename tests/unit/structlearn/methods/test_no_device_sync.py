"""No method waits for the device in a training step.

The device is torch's "meta", whose tensors have no values: whatever asks for one, and so would wait, is an error.
"""

from contextlib import nullcontext

import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

import structlearn
from structlearn import methods
from structlearn.methods.method import Method
from structlearn.schedule_free import auto_rate, gradient_checks
from structlearn.training import checked_structure

ALL = sorted(
    name for name, each in vars(methods).items() if isinstance(each, type) and issubclass(each, Method) and each.name
)
NEEDED = {
    "bn_lasso": {"strength": 0.001},
    "norm": {"strength": 0.001},
    "budget": {"flops": 0.5},
    "distill": {"teacher": nn.Sequential(nn.Flatten(), nn.Linear(64, 5))},
    "gossip": {"rho": 0.5},
    "local_sgd": {"tau": 2},
    "swa": {"steps": 2},
}
"""Options without a default."""


@pytest.fixture(autouse=True)
def _meta_for_a_device(monkeypatch):
    monkeypatch.setattr(checked_structure, "wrong_set_reasons", lambda *_: {})  # once before training, and for values
    monkeypatch.setattr(torch, "autocast", lambda *_, **__: nullcontext())  # has no meta
    monkeypatch.setattr(torch.linalg, "svd", None)  # the host waits in it, also where nothing asks for a value


def network():
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Conv2d(1, 8, 3), nn.BatchNorm2d(8), nn.ReLU(), nn.Flatten(), nn.Linear(288, 16), nn.ReLU(), nn.Linear(16, 5)
    )


@pytest.mark.parametrize("name", ALL)
def test_a_step_waits_for_nothing(name):
    batches = [(torch.randn(2, 1, 8, 8), torch.arange(2))]
    method = getattr(methods, name)(**NEEDED.get(name, {}))
    trained = False if name == "budget" else None  # otherwise it reads the weights once, when it gets the optimizer
    run = structlearn.prepare(network(), method, batches=batches, samples=100, trained=trained, steps=400)
    run.model.to("meta")
    optimizer = run.optimizer()
    x, classes = torch.empty(4, 1, 8, 8, device="meta"), torch.empty(4, dtype=torch.int64, device="meta")
    for y in (classes, classes, torch.empty(4, 5, device="meta")):  # at last, probabilities
        run.loss(run.model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()


def test_a_step_with_automatic_strengths_waits_for_nothing():
    chosen = methods.shade(strength="auto"), methods.l2_penalty(strength="auto"), methods.dropout(rate="auto")
    run = structlearn.prepare(network(), *chosen, example=torch.randn(2, 1, 8, 8), samples=100)
    run.model.to("meta")
    optimizer = run.optimizer()
    for _ in range(2):
        outputs = run.model(torch.empty(4, 1, 8, 8, device="meta"))
        run.loss(outputs, torch.empty(4, dtype=torch.int64, device="meta")).backward()
        optimizer.step()


def test_a_step_towards_a_target_waits_for_nothing():
    run = structlearn.prepare(
        network(), methods.norm(target={"flops": 0.5}), example=torch.randn(2, 1, 8, 8), trained=False
    )
    optimizer = run.begin(torch.optim.AdamW(run.model.to("meta").parameters()), cuts=False)
    for _ in range(3):
        run.model(torch.empty(4, 1, 8, 8, device="meta")).sum().backward()
        optimizer.step()
    assert run.pruner.steps == 3


def test_auto_reads_only_earlier_measurements_through_a_snapshot_and_a_recovery(monkeypatch):
    every, norms, delays = gradient_checks.PROBE_EVERY, iter([1.0, 1.0, torch.nan]), []

    class Measurement:
        def __init__(self, _values):
            self.step = hook.steps

        def read(self):
            delays.append(hook.steps - self.step)
            norm = next(norms)
            return [norm, norm, 0.0]

    monkeypatch.setattr(auto_rate, "DelayedRead", Measurement)
    monkeypatch.setattr(auto_rate, "SNAPSHOT_EVERY", 2 * every)
    run = structlearn.prepare(network(), methods.auto())
    run.model.to("meta")
    optimizer, hook = run.optimizer(), run.acting[0]
    x, y = torch.empty(4, 1, 8, 8, device="meta"), torch.empty(4, dtype=torch.int64, device="meta")
    for _ in range(4 * every):
        run.loss(run.model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
    assert delays == [every] * 3
    assert (hook.health.good_step, hook.health.recoveries) == (2 * every, 1)


class Counted(TorchDispatchMode):
    """Counts operators."""

    def __init__(self):
        super().__init__()
        self.count = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        self.count += not function.is_view
        return function(*args, **(kwargs or {}))


def test_alraos_step_takes_as_many_operators_for_many_layers_as_for_few():
    """On a device each operator is a kernel to launch, however small; it was one for each parameter, and more."""
    counts = []
    for layers in (1, 20):
        blocks = [each for _ in range(layers) for each in (nn.Linear(8, 8), nn.BatchNorm1d(8), nn.ReLU())]
        run = structlearn.prepare(nn.Sequential(*blocks, nn.Linear(8, 5)), methods.alrao())
        run.model.to("meta")
        optimizer = run.optimizer()
        run.loss(
            run.model(torch.empty(4, 8, device="meta")), torch.empty(4, dtype=torch.int64, device="meta")
        ).backward()
        with Counted() as counted:
            optimizer.step()
        counts.append(counted.count)
    assert counts[0] == counts[1] < 100


def test_a_wait_would_be_seen():
    with pytest.raises(RuntimeError, match="meta"):
        torch.empty(1, device="meta").item()
