"""Optimizers with ``closure: true`` in a run, against the formulas and plain loops."""

import copy
import sys
from itertools import islice
from pathlib import Path

import pytest
import torch
from torch import nn, optim
from torch.nn import functional

from structlearn.hpc.config.loading import load_config
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.methods.method import Method
from structlearn.regularizers import Regularizer
from tests.unit.hpc.methods.optim.test_optimizers_in_runs import STEPS, finish, start, stop_after

SAM = {"name": "sam:SAM", "closure": True, "lr": 0.05, "rho": 0.1}
LBFGS = {"name": "torch.optim:LBFGS", "closure": True, "max_iter": 3, "line_search_fn": "strong_wolfe"}
WRAPPER = {"name": "mine:Extragradient", "closure": True, "base": "torch.optim:Adam", "lr": 0.01}
BUDGET = {"name": "budget", "parameters": 0.5}
PLAIN = {"epochs": 1, "schedule": {"name": "constant"}}


class Extragradient(optim.Optimizer):
    """Has the habits of published code: it writes to `.data`, and does not save the state of its base."""

    def __init__(self, params, base, reach=0.1, **options):
        super().__init__(params, options)
        self.base, self.reach = base(self.param_groups, **options), reach

    def step(self, closure=None):
        weights = self.param_groups[0]["params"]
        for weight in weights:
            self.state[weight]["start"] = weight.data.clone()
            weight.data.sub_(self.reach * weight.grad)
        closure()
        for weight in weights:
            weight.data = self.state[weight]["start"]
        self.base.step()


class GrowingTerm(Regularizer):
    def __init__(self, model):
        super().__init__(model)
        self.calls = torch.zeros(())

    def loss(self, targets):
        self.calls += 1
        return 0.01 * self.calls * next(self.model.parameters()).square().sum()

    def remove(self):
        pass

    def state_dict(self):
        return {"calls": self.calls}

    def load_state_dict(self, state):
        self.calls = state["calls"]


class Growing(Method):
    def attach(self, model, setting):
        return GrowingTerm(model)


class Halving:
    def on_after_backward(self, context):
        next(context.model.parameters()).grad.mul_(0.5)


@pytest.fixture(autouse=True)
def _modules(monkeypatch):
    monkeypatch.setitem(sys.modules, "mine", sys.modules[__name__])
    monkeypatch.syspath_prepend(Path(__file__).parents[5] / "examples" / "methods")
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)


def model_and_batches(engine):
    batches = islice(engine.components.loader.training_batches(0), STEPS)
    return copy.deepcopy(engine.components.model), [copy.deepcopy(batch) for batch in batches]


def final_state(engine):
    return finish(engine).components.model.state_dict()


def test_sam_follows_its_formulas_with_accumulation_batch_norm_and_clipping(tmp_path):
    engine = start(tmp_path, optimizer=SAM | {"clip_norm": 0.5}, accumulate=2, **PLAIN)
    model, batches = model_and_batches(engine)

    def gradient(model, pair):
        loss = sum(functional.cross_entropy(model(x), y) for x, y in pair) / 2
        return nn.utils.parameters_to_vector(torch.autograd.grad(loss, list(model.parameters())))

    weights, velocity = nn.utils.parameters_to_vector(model.parameters()).detach(), 0
    for pair in (batches[:2], batches[2:]):
        first, moved = gradient(model, pair), copy.deepcopy(model)
        nn.utils.vector_to_parameters(weights + 0.1 * first / first.norm(), moved.parameters())
        second = gradient(moved, pair)
        assert second.norm() > 0.5
        velocity = 0.9 * velocity + 0.5 * second / second.norm()
        weights = weights - 0.05 * velocity
        nn.utils.vector_to_parameters(weights, model.parameters())
    torch.testing.assert_close(final_state(engine), model.state_dict())


@pytest.mark.parametrize(
    ("section", "build"),
    [
        (LBFGS, lambda weights: optim.LBFGS(weights, max_iter=3, line_search_fn="strong_wolfe")),
        (WRAPPER, lambda weights: Extragradient(weights, optim.Adam, lr=0.01)),
    ],
    ids=["closure first", "gradients first"],
)
def test_both_conventions_make_the_passes_and_steps_of_a_plain_loop(tmp_path, section, build):
    classes = [1.0, 3.0] * 5
    engine = start(
        tmp_path, optimizer=section, model={"name": "mlp", "widths": [8], "norm": "none"}, accumulate=STEPS,
        loss={"name": "torch.nn:CrossEntropyLoss", "weight": classes},
        penalties=[{"name": "l2", "strength": 0.1, "factors": {"head": 1.0}}], **PLAIN,
    )  # fmt: skip
    model, batches = model_and_batches(engine)
    x, y = map(torch.cat, zip(*batches, strict=True))
    optimizer, expected, losses, passes = build(model.parameters()), [], [], []

    def closure():
        optimizer.zero_grad()
        loss = functional.cross_entropy(model(x), y, torch.tensor(classes)) + 0.1 * model.head.weight.square().sum()
        loss.backward()
        expected.append(loss.item())
        return loss.detach()

    def noting(closure):
        loss = closure()
        losses.append(loss.item())
        return loss

    if section is WRAPPER:
        closure()
    optimizer.step(closure)
    (part,) = engine.components.optimizer.parts
    part.register_step_pre_hook(lambda _, args, named: ((args[0], lambda: noting(args[1])), named))
    engine.components.exchange.after_backward = lambda: passes.append(None)
    torch.testing.assert_close(final_state(engine), model.state_dict(), atol=1e-4, rtol=1e-4)
    assert len(passes) == len(expected)
    assert losses == pytest.approx(expected[-len(losses) :], rel=1e-4)


@pytest.mark.parametrize(
    "sections",
    [
        {"regularizers": [{"name": "dropout"}, {"name": "mine:Growing"}], "accumulate": 2, "ema": {}},
        {"regularizers": [{"name": "reve", "strength": 0.01}], "sparsity": {"name": "random"}},
        {"pruning": {"name": "norm", "strength": 0.01, "patience": 1}, "epochs": 4},
        {"compute": {"precision": "bfloat16"}},
        {"compute": {"precision": "float16"}},
    ],
    ids=["state", "masks", "pruner", "bfloat16", "float16"],
)
def test_a_second_pass_at_the_same_weights_changes_nothing(tmp_path, sections):
    sgd, sections = {"name": "torch.optim:SGD", "lr": 0.05, "momentum": 0.9}, PLAIN | sections
    once = final_state(start(tmp_path / "once", optimizer=sgd, **sections))
    twice = final_state(start(tmp_path / "twice", optimizer=SAM | {"rho": 0.0}, **sections))
    torch.testing.assert_close(twice, once, rtol=0, atol=0)


def test_a_second_pass_that_overflows_is_repeated_at_half_the_scale(tmp_path):
    sections = {"optimizer": SAM, "compute": {"precision": "float16"}, "accumulate": STEPS, **PLAIN}
    expected = final_state(start(tmp_path / "calm", **sections))
    engine, factors = start(tmp_path / "run", **sections), [1.0, torch.inf, 1.0]
    engine.components.exchange.after_backward = lambda: engine.components.model.head.bias.grad.mul_(factors.pop(0))
    torch.testing.assert_close(final_state(engine), expected, atol=1e-4, rtol=0)
    assert (factors, engine.state.scaler.factor) == ([], 2**15)


@pytest.mark.parametrize(
    "sections",
    [{"optimizer": SAM, "pruning": BUDGET}, {"optimizer": WRAPPER, "pruning": BUDGET}, {"optimizer": LBFGS}],
    ids=["sam", "wrapper", "lbfgs"],
)
def test_a_run_resumes_exactly_and_reaches_its_budget(tmp_path, sections):
    sections = sections | {"schedule": {"name": "cosine"}, "epochs": 2}
    whole = start(tmp_path / "whole", **sections)
    size = sum(weight.numel() for weight in whole.components.model.parameters())
    expected = final_state(whole)
    stop_after(start(tmp_path / "parts", **sections), 2)
    torch.testing.assert_close(final_state(start(tmp_path / "parts", **sections)), expected, rtol=0, atol=0)
    if "pruning" in sections:
        assert sum(weight.numel() for weight in whole.components.model.parameters()) <= size / 2


def test_weights_stay_in_the_memory_that_an_exchange_reads(tmp_path):
    engine = start(tmp_path, optimizer=WRAPPER, **PLAIN)
    view = engine.components.model.head.weight.detach()
    assert final_state(engine)["head.weight"].equal(view)


@pytest.mark.parametrize(
    ("sections", "message"),
    [
        ({"optimizer": SAM | {"closure": False}}, "optimizer.closure: true"),
        ({"optimizer": SAM | {"groups": [{"match": "head", "name": "sgd"}]}}, "groups.0.name"),
        ({"optimizer": SAM, "exchange": {"name": "sync", "compress": "powersgd"}}, "exchange.compress"),
        ({"optimizer": LBFGS, "pruning": BUDGET}, "removal of units"),
        ({"optimizer": SAM, "callbacks": ["mine:Halving"]}, "changes the gradients"),
    ],
)
def test_what_cannot_work_is_refused(tmp_path, sections, message):
    with pytest.raises((ConfigError, RunError), match=message):
        finish(start(tmp_path, **sections))


@pytest.mark.parametrize("name", ["Base", "Derived"])
@pytest.mark.parametrize(
    ("parameter", "value", "is_option"),
    [("closure=None", True, True), ("closure=True", False, True), ("**more", True, False)],
)
def test_a_constructor_keeps_its_own_option_named_closure(name, parameter, value, is_option, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("released.py").write_text(
        f"class Base:\n def __init__(self, params, {parameter}): ...\n def step(self, closure=None): ...\n"
        f"class Derived(Base): ..."
    )
    section = load_config(None, [f"--optimizer.name=released:{name}", f"--optimizer.closure={value}"]).optimizer
    assert (section.options, section.takes_closure) == (({"closure": value}, False) if is_option else ({}, True))
