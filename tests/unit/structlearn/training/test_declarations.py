"""`budget(copies=..., examples=...)`, and copies that are pruned, saved and resumed."""

import io
from copy import deepcopy
from dataclasses import asdict, replace

import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

import structlearn
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.methods import budget
from structlearn.training.user_loop import twin_models

X = torch.randn(6, 5, generator=torch.Generator().manual_seed(0))
STEPS = 10


def create():
    class Values(nn.Sequential):  # so that no other test's model is its twin
        pass

    torch.manual_seed(0)
    return Values(nn.Linear(5, 24), nn.Tanh(), nn.Linear(24, 3))


def train(optimizer, forward, steps=STEPS):
    for _ in range(steps):
        forward(X).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()


class Script:
    def __init__(self, *, declares):
        self.model = create()
        self.target = deepcopy(self.model)
        self.average = AveragedModel(self.model, multi_avg_fn=get_ema_multi_avg_fn(0.9))
        self.shadow = [weight.detach().clone() for weight in self.model.parameters() if declares]
        copies = [self.average, self.target, self.shadow] if declares else None
        self.optimizer = structlearn.optimizer(self.model, budget(flops=0.5, copies=copies), steps=2 * STEPS)

    def train(self, steps):
        for _ in range(steps):
            train(self.optimizer, self.model, 1)
            self.average.update_parameters(self.model)
            for tensors in (self.target.parameters(), self.shadow):
                for old, new in zip(tensors, self.model.parameters(), strict=False):
                    old.data.lerp_(new.data, 0.1)
        return self

    def save(self):
        file, parts = io.BytesIO(), ("model", "optimizer", "average", "target")
        torch.save({name: getattr(self, name).state_dict() for name in parts} | {"shadow": self.shadow}, file)
        return torch.load(io.BytesIO(file.getvalue()))

    def results(self):
        return [self.model.state_dict(), self.average(X), self.target(X), self.shadow]


@pytest.mark.parametrize("stop", [2, 5, STEPS - 1])
@pytest.mark.parametrize(
    ("declares", "order"),
    [
        (True, "model optimizer average target shadow"),
        (True, "shadow average model target optimizer"),
        (False, "model average optimizer target"),
    ],
)
def test_copies_resume_bit_for_bit(declares, order, stop, monkeypatch):
    if declares:
        monkeypatch.delattr(twin_models, "gc")
    first, second = Script(declares=declares).train(stop), Script(declares=declares)
    saved = first.save()
    for name in order.split():
        if name == "shadow":
            second.shadow[:] = saved[name]
        else:
            getattr(second, name).load_state_dict(saved[name])
    expected = first.train(STEPS - stop).results()
    torch.testing.assert_close(second.train(STEPS - stop).results(), expected, rtol=0, atol=0)
    assert second.target[0].out_features == 12
    torch.testing.assert_close(second.average.module[0].weight, second.model[0].weight, rtol=0, atol=0.1)
    if declares:
        torch.testing.assert_close(second.shadow, list(second.target.parameters()), rtol=0, atol=0)


@pytest.mark.parametrize("declares", [True, False])
def test_a_state_without_metadata_loads_after_the_optimizer(declares):
    first, second = Script(declares=declares).train(STEPS), Script(declares=declares)
    for name in ("optimizer", "model", "average"):
        getattr(second, name).load_state_dict(dict(first.save()[name]))
    assert second.average(X).equal(first.average(X))


def test_a_function_names_a_list_that_the_script_replaces():
    model, target = create(), create()
    shadow = [weight.detach().clone() for weight in target.parameters()]
    optimizer = structlearn.optimizer(model, budget(flops=0.5, copies=[target, lambda: shadow]), steps=STEPS)
    for _ in range(STEPS):
        shadow = deepcopy(shadow)
        train(optimizer, model, 1)
    assert repr(target) != repr(create())
    torch.testing.assert_close(shadow, list(target.parameters()), rtol=0, atol=0)
    with pytest.raises(ValueError, match="must return a list of tensors"):
        structlearn.optimizer(create(), budget(flops=0.5, copies=[create]), steps=STEPS)


def test_the_targets_of_several_modules_follow():
    models = [create(), create()]
    targets = deepcopy(models)
    optimizer = structlearn.optimizer(models, budget(flops=0.5, copies=[targets]), steps=STEPS)
    train(optimizer, lambda x: models[0](x) + models[1](x))
    assert repr(targets) == repr(models) != repr([create(), create()])


def test_prepare_prunes_a_copy_once_however_often_it_is_named():
    model, target = create(), create()
    run = structlearn.prepare(model, budget(flops=0.5, copies=[target, target]), example=X, steps=STEPS)
    run.add_copy(target)
    train(run.optimizer(), run.model)
    assert target[0].out_features == 12


@pytest.mark.parametrize(
    ("copies", "message"),
    [
        (deepcopy, "copies: got a Values; input should be a list"),
        (lambda model: [model.parameters()], "got a list of generator"),
        (lambda model: [model], r"copies\[0\]: this Values holds no copy"),
        (lambda model: [list(model.parameters())], "the model's own weights"),
        (lambda _: [[create(), create()]], "has 2 module"),
        (lambda _: [[X]], "has 1 tensors; give one for each of the model's 4 parameters"),
        (lambda _: [[X] * 4], r"has the shape \(6, 5\) for 0.weight"),
    ],
)
def test_what_is_no_copy_is_refused(copies, message):
    model = create()
    with pytest.raises(ValueError, match=message):
        train(structlearn.optimizer(model, budget(flops=0.5, copies=copies(model)), steps=STEPS), model, 1)


@pytest.mark.parametrize("option", ["copies", "examples"])
def test_declarations_are_no_part_of_a_run(option, tmp_path):
    method = budget(flops=0.5, **{option: []})
    assert option not in asdict(method)
    assert getattr(replace(method, flops=0.4), option) == []
    with pytest.raises(ConfigError, match=f"pruning.{option}: only structlearn.optimizer"):
        structlearn.train(run_dir=tmp_path, pruning={"name": "budget", "flops": 0.5, option: []})
    with pytest.raises(ConfigError, match=f"pruning.{option}: only structlearn.optimizer"):
        structlearn.train(run_dir=tmp_path, pruning=method)


class Branching(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.second, self.head = nn.Linear(5, 16), nn.Linear(16, 32), nn.Linear(32, 3)
        self.spare = nn.Linear(7, 7)

    def forward(self, x, *, level=0, verbose=False):
        if verbose:
            print("invented")
        hidden = self.first(x).tanh()
        return hidden if level == 99 else self.head(self.second(hidden).tanh())


@pytest.mark.parametrize("example", [{"x": X, "level": 99}, lambda model: model.second(torch.ones(2, 16)).sum()])
def test_examples_keep_their_units_and_no_call_is_invented(example, capsys):
    model = Branching()
    train(structlearn.optimizer(model, budget(flops=0.2, examples=[example]), steps=STEPS), model)
    assert model(X, level=99).shape == (6, 16)
    assert model.second.out_features < 4
    assert "invented" not in capsys.readouterr().out


def test_examples_call_the_whole_model_if_the_script_calls_a_part():
    model = Branching()
    model.first = nn.Sequential(nn.Linear(5, 32), nn.Tanh(), nn.Linear(32, 16))
    train(structlearn.optimizer(model, budget(flops=0.5, examples=[{"x": X}]), steps=STEPS), model.first)
    assert model.first[0].out_features == 16


def test_the_search_says_what_it_has_tried(caplog):
    model = Branching()
    with caplog.at_level("INFO", "structlearn"):
        train(structlearn.optimizer(model, budget(flops=0.5), steps=STEPS), model, 1)
    assert "to find other uses, forward(level=1)" in caplog.text


@pytest.mark.parametrize(
    ("examples", "message"),
    [
        (X, "examples: got a Tensor"),
        ([X, X.T], r"examples\[1\] fails on the unpruned model"),
        ([lambda _: X], "uses no weight"),
        ([{"x": X, "level": 99}], r"cannot be reached.*first stay whole for examples\[0\]"),
    ],
)
def test_examples_that_cannot_work_are_refused(examples, message):
    with pytest.raises(ValueError, match=message):
        structlearn.prepare(Branching(), budget(flops=0.1, examples=examples), example=X).optimizer()
