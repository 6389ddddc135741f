"""Scripts that write to their weights, under optimizers that keep an average."""

import copy

import pytest
import torch
from devices import ON_CUDA
from torch import nn
from torch.nn.functional import cross_entropy

import structlearn
from structlearn import methods as m
from structlearn.torch_utils.weight_writes import WeightWrites
from tests.unit.structlearn.training.test_one_line import BUDGET, Net, assert_same, batch, through_file, train, trained

STEPS = 20
AT_ONCE = pytest.mark.skipif(ON_CUDA, reason="a GPU finds a new writer some steps late")


def mlp():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 12), nn.Tanh(), nn.Linear(12, 3))


def backward(model, step):
    x = batch(step).to(model[0].weight)
    cross_entropy(model(x), x[:, :3].argmax(1)).backward()


def mask(weight, _step):
    weight.data[:, ::2] = 0


def clamp(weight, _step):
    weight.data = weight.data.clamp(-0.1, 0.1)


def project(weight, _step):
    weight.data /= weight.data.norm(dim=1, keepdim=True)


def reset_unit(weight, step):
    if step in {5, 17}:
        weight.data[step % 12] = 0.25


def fit(model, optimizer, write, start=0, stop=STEPS):
    for step in range(start, stop):
        backward(model, step)
        optimizer.step()
        optimizer.zero_grad()
        write(model[0].weight, step)


@torch.no_grad()
def reference(write, group):
    """Return the average of Schedule-Free AdamW as published, where a written entry starts again from its value."""
    model, (beta, smoothing) = mlp().double(), group["betas"]
    states = [(y, y.clone(), y.clone(), torch.zeros_like(y)) for y in model.parameters()]
    total, has_written = 0.0, False
    for step in range(STEPS):
        model.zero_grad()
        with torch.enable_grad():
            backward(model, step)
        lr = group["lr"] * min(1, (step + 1) / max(1, group["warmup_steps"]))
        total += (share := (step + 1) ** group["r"] * lr**2)
        for y, x, z, squares in states:
            squares.lerp_(y.grad**2, 1 - smoothing)
            z.sub_(lr * y.grad / ((squares / (1 - smoothing ** (step + 1))).sqrt() + group["eps"]))
            y.copy_(x.lerp_(z, share / total).lerp(z, 1 - beta))
        y, x, z, _ = states[0]
        before = y.clone()
        write(y, step)
        written = (y - before).abs() > 1e-4 * (before - x).abs()
        if written.any() and not has_written:
            has_written, written = True, torch.ones_like(written)
        x[written] = z[written] = y[written]
    return [x for _, x, _, _ in states]


@AT_ONCE
@pytest.mark.parametrize("write", [mask, clamp, project, reset_unit])
def test_the_average_is_that_of_the_reference(write):
    model = mlp().double()
    optimizer = structlearn.optimizer(model, m.schedule_free(lr=0.05, warmup_steps=3), steps=STEPS)
    fit(model, optimizer, write)
    expected = reference(write, optimizer.param_groups[0])
    torch.testing.assert_close(list(model.state_dict().values()), expected)
    torch.testing.assert_close(list(model.eval().parameters()), expected)


@pytest.mark.parametrize("write", [mask, clamp, project])
@pytest.mark.parametrize("steps", [5, 40])
def test_a_constraint_holds_in_every_read_of_auto(write, steps):
    run = structlearn.prepare(mlp(), m.auto(), example=batch(0), steps=steps)
    fit(run.model, run.optimizer(), write, stop=steps)
    assert steps == 5 or run.average.lead(run.model[2].weight).any()
    reads = run.model.state_dict()["0.weight"], run.export_model()[0].weight, run.model.eval()[0].weight
    for weight in reads:
        again = weight.detach().clone()
        write(again, 0)
        # A step along the sphere leaves nothing to project, and its average lies within by the square of its length.
        torch.testing.assert_close(weight, again, rtol=0, atol=1e-4 if write is project else 0)


@AT_ONCE
@pytest.mark.parametrize("write", [clamp, reset_unit])
@pytest.mark.parametrize("model_first", [False, True])
def test_reads_and_a_resume_change_no_bit(write, model_first):
    whole, first, second = mlp(), mlp(), mlp()
    fit(whole, structlearn.optimizer(whole), write)
    optimizer = structlearn.optimizer(first)
    fit(first, optimizer, write, stop=6)
    weights, state = through_file([first.state_dict(), optimizer.state_dict()])
    first.eval().train()
    fit(first, optimizer, write, start=6)
    optimizer = structlearn.optimizer(second)
    for target, saved in [(optimizer, state), (second, weights)][:: -1 if model_first else 1]:
        target.load_state_dict(saved)
    fit(second, optimizer, write, start=6)
    assert_same(first.state_dict(), whole.state_dict())
    assert_same(second.state_dict(), whole.state_dict())


def test_a_perturbation_that_is_taken_back_keeps_the_average():
    def sam(weight, _step):
        with torch.no_grad():
            weight.add_(0.05).sub_(0.05)

    plain, perturbed = mlp().double(), mlp().double()
    fit(plain, structlearn.optimizer(plain), lambda *_: None)
    fit(perturbed, structlearn.optimizer(perturbed), sam)
    torch.testing.assert_close(perturbed.state_dict(), plain.state_dict())


@AT_ONCE
def test_a_forward_pass_may_write():
    model = mlp()
    model.register_forward_pre_hook(lambda module, _: mask(module[0].weight, 0))
    other = mlp()
    mask(other[0].weight, 0)
    fit(model, structlearn.optimizer(model, m.schedule_free(lr=0.05)), lambda *_: None)
    fit(other, structlearn.optimizer(other, m.schedule_free(lr=0.05)), mask)
    mask(model[0].weight, 0)
    assert_same(model.state_dict(), other.state_dict())


@pytest.mark.parametrize("read", [lambda model: model, lambda model: model.eval(), copy.deepcopy])
def test_an_ema_is_read_as_it_is_and_can_be_taken_back(read):
    (model, optimizer), (plain, plain_optimizer), ema = trained(stop=6), trained(stop=6), Net(seed=1)
    backup = [weight.data.clone() for weight in model.parameters()]
    for weight, value in zip(model.parameters(), ema.parameters(), strict=True):
        weight.data.copy_(value)
    assert_same(read(model).head.state_dict(), ema.head.state_dict())
    for weight, value in zip(model.train().parameters(), backup, strict=True):
        weight.data.copy_(value)
    train(model, optimizer, start=6)
    train(plain, plain_optimizer, start=6)
    assert_same(model.state_dict(), plain.state_dict())


def test_cuts_casts_loads_and_edits_of_the_average_are_no_writes(monkeypatch):
    def script():
        model, optimizer = trained(BUDGET, m.l1_penalty(strength=1e-4), stop=7)
        model.double().state_dict()
        model.float().load_state_dict(model.state_dict())
        train(model, optimizer, start=7, stop=9)
        model.eval().head[0].weight.data.mul_(0.5)
        train(model.train(), optimizer, start=9)
        return model.state_dict()

    watched = script()
    monkeypatch.setattr(WeightWrites, "watch", lambda _: None)
    assert_same(watched, script())


@pytest.mark.parametrize("shape", [(6, 4), (4, 6), (5, 5), (1, 7), (7, 1), (4, 3, 2, 2), (5,), ()])
@pytest.mark.parametrize("steps", [0, 16, 50])
def test_any_written_row_or_column_is_found(shape, steps):
    model = nn.ParameterList([torch.ones(shape)])
    weight = model[0].data.view(shape[0] if shape else 1, -1)
    writes = WeightWrites(model, torch.ones_like, lambda: steps)
    for line in (*weight, *weight.T):
        writes.forget()
        writes.watch()
        line.add_(1)
        with writes.paused():
            assert writes.found == {"0": None}
