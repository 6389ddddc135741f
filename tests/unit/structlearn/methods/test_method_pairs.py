"""Pairs of methods on one small network: each acts as it does alone."""

import pytest
import torch
from torch import nn

import structlearn
from structlearn import methods as m


def network() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 3))


def trained(*methods, steps=1, scale=1.0):
    """Return a training after some steps, with inputs of a size."""
    x, y = scale * torch.randn(16, 6, generator=torch.Generator().manual_seed(0)), torch.arange(16) % 3
    run = structlearn.prepare(network(), *methods, example=x, samples=16, seed=0)
    optimizer = run.optimizer()
    for _ in range(steps):
        run.loss(run.model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
    return run


@pytest.mark.parametrize(
    "method", [m.bn_lasso(strength=0.1), m.norm(strength=0.1), m.l1_penalty(strength=0.1, proximal=True)]
)
def test_clipping_shortens_proximal_steps_as_it_shortens_gradients(method):
    """Hardly anything moves under a tiny norm: neither by the loss nor by the penalty."""
    before = network().state_dict()
    for norm, moves in ((1e-6, False), (1e6, True)):
        after = trained(method, m.clip(norm=norm)).model.state_dict()
        far = max(float((after[name] - before[name]).abs().max()) for name in ("0.weight", "1.weight", "3.weight"))
        assert (far > 1e-3) == moves


def test_proximal_steps_are_as_long_as_ever_where_nothing_is_clipped():
    alone, both = (trained(m.bn_lasso(strength=0.1), *more).model.state_dict() for more in ([], [m.clip(norm=1e6)]))
    assert all(torch.equal(alone[name], both[name]) for name in alone)


def test_an_average_leaves_out_state_that_is_neither_parameter_nor_buffer():
    """REVE's basis is such state: it has no size before the first batch, and no mean."""
    run = trained(m.ema(), m.reve(), steps=3)
    assert run.export_model()(torch.randn(2, 6)).isfinite().all()


def test_alrao_adam_keeps_units_in_place_beside_a_penalty():
    """Adam moves a weight by its rate in each step, even if only a weak penalty pulls at it."""
    run = trained(m.alrao_adam(), m.bn_lasso_penalty(strength=1e-4), steps=20)
    assert run.export_model().get_parameter("1.weight").abs().max().item() < 5


@pytest.mark.parametrize(
    ("one", "other", "fits"),
    [
        (m.norm(strength=1e-3), m.l1_penalty(proximal=True), False),
        (m.bn_lasso(strength=1e-3), m.bn_lasso_penalty(proximal=True), False),
        (m.l1_penalty(proximal=True), m.group_lasso_penalty(proximal=True), False),
        (m.norm(strength=1e-3), m.l1_penalty(), True),
        (m.norm(strength=1e-3, proximal=False), m.l1_penalty(proximal=True), True),
        (m.bn_lasso(strength=1e-3), m.l1_penalty(proximal=True), True),
        (m.l1_penalty(proximal=True, factors={"0": 1.0}), m.l1_penalty(proximal=True, factors={"3": 1.0}), True),
    ],
)
def test_two_proximal_steps_of_the_same_weights_are_refused(one, other, fits):
    if fits:
        trained(one, other)
        return
    with pytest.raises(ValueError, match="both take proximal steps on the same weights"):
        trained(one, other)


@pytest.mark.parametrize(
    "pruning", [method(target={"flops": 0.5, "until_step": 80}) for method in (m.norm, m.bn_lasso, m.shrinknets)]
)
def test_scaled_layers_are_pruned_by_any_method(pruning):
    """The order of the methods does not matter."""
    runs = [trained(*methods, steps=90) for methods in ([m.scala(), pruning], [pruning, m.scala()])]
    one, other = (run.model.state_dict() for run in runs)
    assert all(torch.equal(one[name], other[name]) for name in one)
    exported, inputs = runs[0].export_model().eval(), torch.randn(5, 6)
    assert exported[0].weight.shape == (4, 6), "half of the FLOPs are half of the 8 units"
    assert exported[-1].weight.shape == (3, 4)
    torch.testing.assert_close(exported(inputs), runs[0].model.eval()(inputs))


@pytest.mark.parametrize(
    ("methods", "reason"),
    [
        ([m.scala(), m.scalp()], "each of scala, scalp puts layers behind a scaling"),
        (
            [m.scala(), m.bn_lasso(strength=1e-3, scaling="uniform")],
            "each of scala, bn_lasso puts layers behind a scaling",
        ),
        ([m.norm(strength=1e-3), m.shrinknets()], "each of norm, shrinknets decides which units go"),
        ([m.alrao(), m.alrao_adam()], "each of alrao, alrao-adam has an optimizer of its own"),
        ([m.auto(), m.alrao()], "has an optimizer of its own; take one of them"),
        ([m.schedule_free(), m.ema()], "exports an average of the weights; take one of them"),
    ],
)
def test_what_can_be_there_once_is_refused_twice(methods, reason):
    with pytest.raises(ValueError, match=reason):
        structlearn.prepare(network(), *methods, example=torch.randn(2, 6))


def test_scaled_layers_of_every_method_have_the_learning_rate_1():
    run = structlearn.prepare(network(), m.bn_lasso(strength=1e-3, scaling="uniform"), example=torch.randn(2, 6))
    assert run.optimizer().param_groups[0]["lr"] == 1
