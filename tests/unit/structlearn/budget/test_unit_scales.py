"""What `budget` does from scratch: learned scales, and a limit on the importance of a transformer's width."""

import copy

import numpy as np
import pytest
import torch
from torch import nn

import structlearn
from structlearn import methods
from structlearn.budget.outgoing_weights import GroupSums, OutgoingWeights
from structlearn.budget.unit_scales import MAX_RATE, MIN_SCALE, UnitScales
from structlearn.structure import Structure

CPU = torch.device("cpu")
X = torch.randn(16, 4, generator=torch.Generator().manual_seed(0))


class Prices(tuple):
    __slots__ = ()

    def changes(self, widths, others):
        return np.array(self) * (others - widths)


def prepared(*, trained=False, norm=nn.BatchNorm1d):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 32), norm(32), nn.Linear(32, 32), nn.Tanh(), nn.Linear(32, 2))
    return structlearn.prepare(model, methods.budget(flops=0.5, distill=False), example=X, steps=400, trained=trained)


def changed_by_scales(run, optimizer):
    """The parameters that a step moves. The optimizer's rate is too small for that."""
    before = copy.deepcopy(run.model.state_dict())
    run.model(X).square().mean().backward()
    optimizer.step()
    return {name for name, value in run.model.named_parameters() if not torch.allclose(value, before[name])}


def test_sums_by_group_equal_numpys():
    random = np.random.default_rng(0)
    groups, values = random.choice([-1, 0, 2, 5], 50), random.normal(size=50)
    sums = GroupSums(groups, CPU).add_to(torch.zeros(7, dtype=torch.float64), torch.tensor(values))
    np.testing.assert_allclose(sums, np.bincount(groups + 1, values, 8)[1:])


def test_scaled_outgoing_weights_equal_scaled_outputs():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv1d(1, 5, 2), nn.Tanh(), nn.Flatten(), nn.Linear(15, 2))
    factors = torch.rand(5)
    expected = model[2:](model[:2](X[:, None]) * factors[:, None])
    OutgoingWeights(Structure(model, X[:, None]), CPU).scale(factors, set(model.parameters()))
    torch.testing.assert_close(model(X[:, None]), expected)


@pytest.mark.parametrize("loss_scale", [1.0, 65536.0])
def test_a_weak_unit_fades_only_where_it_is_costly(loss_scale):
    scales = UnitScales(np.array([2, 2]), Prices((100.0, 1.0)), CPU)
    factors = scales.update(loss_scale * torch.tensor([-1.0, -0.1, -1.0, -0.1]), updates=10)
    torch.testing.assert_close(factors, 1 + MAX_RATE * torch.tensor([1, -1, 1, 1]))


def test_the_factors_multiply_to_the_scales_which_stay_positive():
    scales, product = UnitScales(np.array([2]), Prices((1.0,)), CPU), torch.ones(2)
    for _ in range(200):
        product *= scales.update(torch.tensor([-1.0, 0.0]), updates=200)
    torch.testing.assert_close(product, scales.state[0])
    assert product[1].item() == pytest.approx(MIN_SCALE, rel=1e-4)


@pytest.mark.parametrize("slopes", [(0.0, 0.0), (torch.inf, 1.0), (torch.nan, 1.0)])
def test_gradients_that_are_zero_or_not_finite_change_nothing(slopes):
    scales = UnitScales(np.array([2]), Prices((1.0,)), CPU)
    assert scales.update(torch.tensor(slopes), updates=10).tolist() == [1.0, 1.0]
    assert scales.state.isfinite().all()


@pytest.mark.parametrize(
    ("options", "optimizer", "expected"),
    [
        ({}, torch.optim.Adam, {"2.weight", "4.weight"}),
        ({}, torch.optim.SGD, set()),
        ({"trained": True}, torch.optim.Adam, set()),
        ({"norm": nn.LayerNorm}, torch.optim.Adam, set()),
    ],
)
def test_scales_are_learned_only_where_they_help(options, optimizer, expected):
    run = prepared(**options)
    assert changed_by_scales(run, run.optimizer(optimizer, lr=1e-30)) == expected


def test_a_model_that_is_initialized_after_prepare_is_not_taken_for_pretrained():
    run = prepared(trained=None)
    optimizer = run.optimizer(torch.optim.Adam, lr=1e-30)
    nn.init.kaiming_normal_(run.model[2].weight)
    assert changed_by_scales(run, optimizer) == {"2.weight", "4.weight"}
    assert not run.pruner.merges


@pytest.mark.parametrize("how", ["requires_grad", "lr"])
def test_frozen_weights_are_not_scaled(how):
    run = prepared()
    run.model[4].requires_grad_(how != "requires_grad")
    last = {"params": run.model[4].parameters(), "lr": 0.0 if how == "lr" else 1e-30}
    optimizer = torch.optim.Adam([{"params": run.model[:4].parameters()}, last], lr=1e-30)
    run.begin(optimizer)
    assert changed_by_scales(run, optimizer) == {"2.weight"}


def test_scales_follow_a_cut_and_start_again_for_the_next_size():
    run = prepared()
    changed_by_scales(run, run.optimizer(torch.optim.Adam, lr=1e-30))
    pruner = run.pruner
    before = pruner.state_dict()["local"]["scales"]
    plan = pruner.accept(pruner.propose(pruner.schedule.cuts[-2], pruner.statistics())).plan
    pruner.cut(plan)
    kept = [*plan.keep.get("0", range(32)), *(32 + unit for unit in plan.keep.get("2", range(32)))]
    assert len(kept) < 64
    assert torch.equal(pruner.state_dict()["local"]["scales"], before[:, kept])
    pruner.cut(pruner.accept(pruner.propose(pruner.schedule.cuts[-1], pruner.statistics())).plan)
    assert set(pruner.state_dict()["local"]["scales"][0].tolist()) == {1.0}


def test_a_released_state_continues_without_scales_and_with_its_cuts():
    run = prepared()
    optimizer = run.optimizer(torch.optim.Adam, lr=1e-30)
    assert len(run.pruner.schedule.cuts) == 10
    state = run.pruner.state_dict()
    del state["from_scratch"], state["learns_scales"], state["local"]["scales"], state["schedule"]["max_cuts"]
    run.pruner.load_state_dict(state)
    assert len(run.pruner.schedule.cuts) == 20
    assert not changed_by_scales(run, optimizer)


@pytest.mark.parametrize(
    ("trained", "is_normalized", "expected"), [(False, True, 0.5), (True, True, 9.0), (False, False, 9.0)]
)
def test_from_scratch_a_normalized_width_does_not_take_all_importance(trained, is_normalized, expected):
    run = prepared(trained=trained, norm=nn.LayerNorm if is_normalized else nn.Identity)
    run.optimizer()
    width, hidden = run.pruner.importance(torch.tensor([9.0, 1.0]).repeat_interleave(32)).values()
    assert width.tolist() == pytest.approx([expected] * 32)
    assert hidden.tolist() == [1.0] * 32
