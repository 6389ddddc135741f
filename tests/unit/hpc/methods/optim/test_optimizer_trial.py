"""An optimizer's trial leaves no trace, and asks no more than a run needs."""

import itertools
import random
import sys
import warnings
from typing import ClassVar

import numpy as np
import pytest
import tiny_optimizers as tiny
import torch
from prodigyopt import Prodigy
from torch import nn, optim

import structlearn
from structlearn import methods
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.sparse.sparsifier import reset_optimizer_state
from structlearn.training.compatibility import summarize_optimizer
from tests.unit.hpc.methods.optim.test_custom_traits import HALVING, MLP, interrupted, plain_loop
from tests.unit.hpc.methods.optim.test_optimizers_in_runs import STEPS, assert_same, batches, finish, start, stop_after

TICKET = {"name": "ticket", "rounds": 1, "remove_units": False}


@pytest.fixture(autouse=True)
def _own_module(monkeypatch):
    monkeypatch.setitem(sys.modules, "mine", sys.modules[__name__])
    monkeypatch.setattr(sys, "device_noise", random.Random(0).random, raising=False)  # no trial looks into a library
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)


def run_with(name, sections=None, **options):
    return {"model": MLP, "answer": "last", "optimizer": {"name": f"mine:{name}", **options}, **(sections or {})}


# --- traces ------------------------------------------------------------------------------------------------


def test_only_the_shapes_of_the_model_are_compiled(tmp_path, monkeypatch):
    shapes = []

    def backend(graph, inputs):
        shapes.append(tuple(inputs[0].shape))
        return graph.forward

    subtract = torch.compile(lambda weight, step: weight.sub_(step), backend=backend, dynamic=False, fullgraph=True)
    monkeypatch.setattr(tiny.Base, "update", lambda _, weight, *__: subtract(weight, weight.grad / 10))
    model = {"name": "mlp", "widths": [200]}
    engine = start(tmp_path, model=model, optimizer={"name": "tiny_optimizers:Base"}, epochs=1)
    assert not shapes
    assert sorted(tuple(each.shape) for each in finish(engine).components.model.parameters()) == sorted(shapes)


CALLS, SHAPES, IS_REGISTERED, REGISTRY = 0, [], False, set()


class Counting(tiny.Base):
    """Counts in its class and in globals, and has a set-up that works only once."""

    instances = 0
    rates: ClassVar = {}

    def __init__(self, params):
        global IS_REGISTERED  # noqa: PLW0603
        super().__init__(params)
        Counting.instances += 1
        if not IS_REGISTERED:
            assert not REGISTRY
            REGISTRY.add("operator")
            IS_REGISTERED = True

    def begin(self):
        global CALLS  # noqa: PLW0603
        CALLS += 1
        SHAPES.append(self.weights()[0].shape)
        self.rates[CALLS] = self.param_groups[0]["lr"]


def test_counters_and_logs_in_classes_and_globals_have_only_the_steps_of_the_run(tmp_path):
    finish(start(tmp_path, **run_with("Counting", {"epochs": 1})))
    assert (Counting.instances, CALLS, len(SHAPES), len(Counting.rates)) == (1, STEPS, STEPS, STEPS)
    assert IS_REGISTERED


TABLES, HAS_TABLES, OPERATORS = {}, False, 0


class FillingOnce(tiny.Base):
    """Its set-up fills a dict, in which its steps also count."""

    def begin(self):
        global HAS_TABLES
        if not HAS_TABLES:
            TABLES["steps"], HAS_TABLES = 0, True
        TABLES["steps"] += 1


class Registering(tiny.Base):
    """Each instance registers an operator with a library, under a new number."""

    def __init__(self, params):
        global OPERATORS  # noqa: PLW0603
        super().__init__(params)
        OPERATORS += 1
        torch.library.define(f"trial_test::operator{OPERATORS}", "(Tensor x) -> Tensor")


@pytest.mark.parametrize("name", ["FillingOnce", "Registering"])
def test_shared_values_stay_if_the_optimizer_cannot_do_without_them(tmp_path, name):
    engine = finish(start(tmp_path, **run_with(name, {"epochs": 1})))
    assert engine.components.optimizer.steps == STEPS


class DrawingToLoad(tiny.Base):
    def load_state_dict(self, state_dict):
        random.random(), np.random.random(), torch.rand(())  # noqa: NPY002
        super().load_state_dict(state_dict)


def test_draws_outside_the_steps_of_a_trial_leave_the_global_generators_alone(tmp_path):
    def next_draws(name):
        random.seed(0), np.random.seed(0), torch.manual_seed(0)  # noqa: NPY002
        start(tmp_path / name, model=MLP, optimizer={"name": name})
        return random.random(), np.random.random(), torch.rand(()).item()  # noqa: NPY002

    assert next_draws("mine:DrawingToLoad") == next_draws("tiny_optimizers:Base")


class WarningOnce(tiny.Base):
    has_warned = False

    def begin(self):
        if not WarningOnce.has_warned:
            WarningOnce.has_warned = True
            warnings.warn("slow", stacklevel=1)


def test_a_warning_that_is_given_once_is_seen_once(tmp_path):
    with pytest.warns(UserWarning, match="slow") as caught:
        finish(start(tmp_path, **run_with("WarningOnce", {"epochs": 1})))
    assert len(caught) == 1


# --- steps that vary ---------------------------------------------------------------------------------------


class Noisy(tiny.Base):
    """Has momentum, and a relative error in each step that no seed controls."""

    def __init__(self, params, error=1e-6):
        super().__init__(params, error=error)

    def direction(self, weight, state):
        return state.setdefault("momentum", torch.zeros_like(weight)).lerp_(weight.grad, 0.5)

    def rate(self, group):
        return group["lr"]

    def update(self, weight, state, group):
        weight.sub_(self.direction(weight, state), alpha=self.rate(group) * (1 + group["error"] * sys.device_noise()))


@pytest.mark.parametrize("error", [1e-6, 0.3], ids=["rounding", "amplified"])
def test_an_optimizer_whose_steps_vary_trains_and_resumes_with_one_warning(tmp_path, error):
    sections, lines = run_with("Noisy", {"schedule": HALVING}, error=error), []
    stop_after(start(tmp_path, lines.append, **sections), STEPS + 1)
    assert sum("mine:Noisy" in line for line in lines) == 1
    saved = start(tmp_path, **sections).components.optimizer
    assert saved.custom_parts[0].findings.saving == "both"
    assert all(saved.state[weight]["momentum"].any() for weight in saved.parameters)


def test_an_optimizer_whose_steps_vary_can_be_restarted(tmp_path):
    engine = finish(start(tmp_path, **run_with("Noisy", {"sparsity": TICKET, "epochs": 1})))
    assert len(engine.state.record["epochs"].columns["train_loss"]) == 2


class NoisyFixedRate(Noisy):
    def rate(self, group):
        return 0.05


def test_steps_that_vary_hide_neither_an_ignored_schedule_nor_an_unknown_option(tmp_path):
    lines = []
    start(tmp_path / "schedule", lines.append, **run_with("NoisyFixedRate", {"schedule": HALVING}))
    assert sum("schedule" in line and "NoisyFixedRate" in line for line in lines) == 1
    with pytest.raises(ConfigError, match="use_sing"):
        start(tmp_path / "option", **run_with("Noisy", groups=[{"ndim": 2, "use_sing": True}]))


class InClosure(Noisy):
    def __init__(self, params, error):
        super().__init__(params, error)
        states = {weight: {} for weight in self.weights()}
        self.direction = lambda weight, _: Noisy.direction(self, weight, states[weight])


class InClass(Noisy):
    """Its rate decays so slowly that its trials differ by about 1 %."""

    calls = 0

    def rate(self, group):
        InClass.calls += 1
        return group["lr"] * 0.9999**InClass.calls


MOMENTA, COUNTER, GENERATOR = {}, itertools.count(1), np.random.default_rng(0)


class InGlobalTensors(Noisy):
    def direction(self, weight, state):
        place = [each is weight for each in self.weights()].index(True)
        momentum = MOMENTA.setdefault((place, weight.device), torch.zeros_like(weight))
        return momentum.lerp_(weight.grad, 0.01)


class InGlobalIterator(Noisy):
    def rate(self, group):
        return group["lr"] / next(COUNTER)


class InGlobalGenerator(Noisy):
    def rate(self, group):
        return group["lr"] * GENERATOR.random()


@pytest.mark.parametrize("name", ["InClosure", "InClass", "InGlobalTensors", "InGlobalIterator", "InGlobalGenerator"])
def test_steps_that_vary_do_not_excuse_lost_state(tmp_path, name):
    with pytest.raises(ConfigError, match="cannot be resumed"):
        start(tmp_path, **run_with(name, error=1e-6))


class SlowlyDecaying(Noisy):
    """Its trials differ by no more than rounding would make them."""

    calls = 0

    def rate(self, group):
        SlowlyDecaying.calls += 1
        return group["lr"] * (1 - 1e-7 * SlowlyDecaying.calls)


def test_shared_state_that_looks_like_rounding_gets_a_warning_of_its_own(tmp_path):
    lines = []
    start(tmp_path, lines.append, **run_with("SlowlyDecaying", error=0))
    assert sum("mine:SlowlyDecaying" in line and "self.state" in line for line in lines) == 1


# --- where state is after a resume -------------------------------------------------------------------------


class Paged(tiny.Base):
    """Large state begins in memory that torch calls the host's, but the device can read. A copy of it is not such."""

    def update(self, weight, state, group):
        if not state:
            is_paged = weight.numel() > 10_000  # more than its stand-in has
            state["momentum"] = torch.zeros(weight.shape, device="cpu" if is_paged else weight.device)
            state["momentum"].is_paged = is_paged
            state["count"] = torch.zeros((), device="cpu")
        momentum = state["momentum"]
        gradient = weight.grad.to(momentum.device) if getattr(momentum, "is_paged", False) else weight.grad
        weight.sub_(momentum.lerp_(gradient, 0.5).to(weight.device), alpha=group["lr"])


class Offloading(tiny.Base):
    """Keeps its state on the host, and cannot step after torch's `load_state_dict` has moved that."""

    def update(self, weight, state, group):
        momentum = state.setdefault("momentum", torch.zeros(weight.shape, device="cpu"))
        weight.sub_(momentum.lerp_(weight.grad.cpu(), 0.5).to(weight.device), alpha=group["lr"])


@pytest.mark.gpu
@pytest.mark.device_ci
@pytest.mark.parametrize(("kind", "device"), [(Paged, "cuda"), (Offloading, "cpu")])
def test_state_from_the_host_resumes_where_the_optimizer_can_use_it(tmp_path, kind, device):
    sections = run_with(kind.__name__, {"model": {"name": "mlp", "widths": [200]}})
    model, data, engine = interrupted(tmp_path, sections)
    plain_loop(model, kind(model.parameters()), data)
    assert_same(engine.components.model.state_dict(), model.state_dict())
    states = engine.components.optimizer.state.values()
    assert {state["momentum"].device.type for state in states} == {device}
    assert all(state["count"].is_cpu for state in states if "count" in state)


# --- no rule goes by a name --------------------------------------------------------------------------------


def test_the_built_in_prodigy_keeps_its_groups_for_the_next_level_of_a_ticket(tmp_path):
    optimizer = {"name": "prodigy", "use_bias_correction": True}
    engine = finish(start(tmp_path, model=MLP, optimizer=optimizer, sparsity=TICKET, epochs=1))
    assert engine.components.optimizer.param_groups[0]["k"] == 2 * STEPS


class Renamed(Prodigy):
    pass


def test_state_in_the_groups_is_reset_for_the_next_level_of_a_ticket(tmp_path):
    sections = run_with("Renamed", {"sparsity": TICKET, "epochs": 1}, use_bias_correction=True)
    optimizer = finish(start(tmp_path, **sections)).components.optimizer
    assert optimizer.param_groups[0]["k"] == STEPS
    reset_optimizer_state(optimizer)
    new = Prodigy(optimizer.parameters, use_bias_correction=True)
    assert optimizer.param_groups[0] | {"params": None} == new.param_groups[0] | {"params": None}


class OnlySparse(tiny.Base):
    def update(self, weight, state, group):
        weight.sub_(weight.grad.coalesce(), alpha=group["lr"])


def test_an_optimizer_that_needs_sparse_gradients_gets_them(tmp_path):
    def trained(name):
        optimizer = {"name": "sgd", "groups": [{"ndim": 2, "name": name}]}
        engine = start(tmp_path / name, model=MLP, optimizer=optimizer)
        plain_loop(engine.components.model, engine.components.optimizer, batches(engine, 2))
        return engine.components.model.state_dict()

    torch.testing.assert_close(trained("mine:OnlySparse"), trained("tiny_optimizers:Base"))


@pytest.mark.parametrize(
    ("base", "name", "can_reset"),
    [
        (Prodigy, "Mine", False),
        (optim.Rprop, "Mine", False),
        (optim.Adam, "Prodigy", True),
        *((kind, "Mine", True) for kind in (optim.NAdam, optim.RAdam, optim.ASGD, optim.Adadelta, optim.Adamax)),
    ],
)
def test_prepare_refuses_a_reset_for_what_it_does_to_the_steps(base, name, can_reset):
    kind, model = type(name, (base,), {}), nn.Linear(2, 2)
    assert summarize_optimizer(kind(model.parameters()), name).can_reset == can_reset
    if not can_reset:
        run = structlearn.prepare(model, methods.local_sgd(tau=2, momentum="reset"))
        with pytest.raises(ValueError, match="take keep"):
            run.optimizer(kind)
