"""`count_flops` against closed forms; it leaves a model as it was."""

import copy

import pytest
import torch
from budget_loops import count, prepared, problem, train
from devices import rng_state
from torch import nn

import structlearn
from structlearn import methods as m
from structlearn.torch_utils.flop_count import count_flops, flops_by_module, is_count_per_sample
from structlearn.torch_utils.fused_attention import FusedAttention
from structlearn.torch_utils.repeated_sample import CheckIndices


@pytest.mark.parametrize(
    ("layer", "shape", "products"),
    [
        (nn.Linear(5, 7), (5,), 5 * 7),
        (nn.Conv2d(4, 6, 3, groups=2), (4, 5, 5), 3 * 3 * 6 * 2 * 9),
        (nn.LSTM(5, 7, batch_first=True), (4, 5), 4 * (4 * 7) * (5 + 7)),
        (nn.TransformerEncoderLayer(8, 2, 16, batch_first=True), (4, 8), 4 * (4 * 8 * 8 + 2 * 8 * 16 + 2 * 4 * 8)),
    ],
)
def test_a_product_counts_twice_for_one_sample(layer, shape, products):
    assert count_flops(layer, torch.ones(3, *shape)) == 2 * products


class Attends(nn.Module):
    def forward(self, x):
        return nn.functional.scaled_dot_product_attention(x, x[:, :2], x[:, :2, :, :3], enable_gqa=True, is_causal=True)


def test_fused_attention_has_the_result_and_the_count_of_its_products():
    x = torch.randn(2, 4, 9, 5)
    assert count_flops(Attends(), x) == 2 * 4 * 9 * 9 * (5 + 3)
    with FusedAttention():
        fused = Attends()(x)
    torch.testing.assert_close(fused, Attends()(x))


def test_on_the_meta_device_a_condition_may_not_decide_the_count():
    x = torch.ones(2, 5, device="meta")
    assert count_flops(Layers(lambda net, x: net.a(x) if x.all() else net.a(-x)).to("meta"), x) == 70
    with pytest.raises(ValueError, match="depends on values"):
        count_flops(Layers(lambda net, x: net.a(x) if x.all() else x).to("meta"), x)


class Layers(nn.Module):
    """Two layers of 2 * 5 * 7 FLOPs a row, and a function that calls them."""

    def __init__(self, function):
        super().__init__()
        self.a, self.b, self.function = nn.Linear(5, 7), nn.Linear(5, 7), function
        self.register_buffer("prototypes", torch.ones(3, 5))

    def forward(self, *inputs):
        return self.function(self, *inputs)


def contrastive_loss(net, x):
    return nn.functional.cross_entropy(net.a(x) @ net.b(x).T, torch.arange(len(x), device=x.device))


def routed(net, x):
    return net.a(x[x[:, 0] > 0])


@pytest.mark.parametrize("samples", [2, 6])
@pytest.mark.parametrize(
    ("function", "rows", "products"),
    [
        pytest.param(lambda net, x, y: net.a(x) @ net.b(y).T, [1, 1], 2 * 35 + 7, id="similarity"),
        pytest.param(lambda net, x, y: net.a(x) @ net.b(y).T, [1, 3], 4 * 35 + 3 * 7, id="negatives"),
        pytest.param(contrastive_loss, [1], 2 * 35 + 7, id="loss"),
        pytest.param(lambda net, x: (net.a(x) @ net.b(x).T).topk(2).values, [1], 2 * 35 + 7, id="needs two"),
        pytest.param(lambda net, x: net.a(x[:, None] - x), [1], 35, id="layer on pairs"),
        pytest.param(lambda net, x: net.a(x) @ net.b(net.prototypes).T, [1], 4 * 35 + 3 * 7, id="prototypes"),
    ],
)
def test_work_on_pairs_and_shared_work_count_as_in_a_batch_of_one(function, rows, products, samples):
    model, example = Layers(function), tuple(torch.ones(count * samples, 5) for count in rows)
    assert count_flops(model, example) == 2 * products
    assert is_count_per_sample(model, example, flops_by_module, 2 * products)


def test_work_that_depends_on_the_data_is_the_mean_over_the_samples():
    example = torch.tensor([1.0, -1.0]).repeat(3)[:, None].expand(6, 5)
    assert count_flops(Layers(routed), example) == 35
    assert is_count_per_sample(Layers(routed), example, flops_by_module, 35)


@pytest.mark.parametrize(
    ("function", "has_edges", "products"),
    [
        pytest.param(lambda net, x: net.a(x) @ net.b(x).T @ x, False, 12 * 35 + 36 * (7 + 5), id="attention"),
        pytest.param(lambda net, x: (net.a(x).sum(0, keepdim=True), net.b(x[-1:])), False, 7 * 35, id="last step"),
        pytest.param(lambda net, x, edges: net.a(x)[edges[0]] + net.b(x[edges[1]]), True, 14 * 35, id="graph"),
    ],
)
def test_rows_that_are_no_separate_samples_divide_the_whole_count(function, has_edges, products):
    model, x = Layers(function), torch.ones(6, 5)
    example = (x, torch.full((2, 8), 5)) if has_edges else x
    assert count_flops(model, example) == round(2 * products / 6)
    assert not is_count_per_sample(model, example, flops_by_module, 2 * products / 6)


@pytest.mark.parametrize(
    "lookup",
    [
        lambda table, index: table[index],
        lambda table, index: table.index_select(0, index),
        lambda table, index: nn.functional.embedding(index, table),
        lambda table, index: nn.functional.nll_loss(table[:1], index),
    ],
    ids=["index", "index_select", "embedding", "nll_loss"],
)
def test_a_trial_never_gives_a_kernel_an_index_that_is_too_large(lookup):
    with CheckIndices():
        lookup(torch.ones(3, 3), torch.tensor([2]))
        with pytest.raises(IndexError, match="beyond the length 3"):
            lookup(torch.ones(3, 3), torch.tensor([3]))


class Towers(nn.Module):
    def __init__(self, attends):
        super().__init__()
        self.a, self.b = (nn.Sequential(nn.Linear(4, 32), nn.ReLU(), nn.Linear(32, 4)) for _ in "ab")
        self.attends = attends

    def forward(self, x):
        similarities = self.a(x) @ self.b(x).T
        return similarities @ x if self.attends else similarities


@pytest.mark.parametrize("attends", [False, True])
def test_a_budget_is_for_one_sample_or_says_that_it_depends_on_the_batch(attends, caplog):
    caplog.set_level("INFO", "structlearn")
    model, x = Towers(attends), torch.randn(32, 4)
    full, sgd = count("flops", model, x[:1]), torch.optim.SGD(model.parameters())
    optimizer = structlearn.optimizer(model, m.budget(flops=0.6, until_step=1, multiple_of=1), sgd, steps=2)
    model(x).square().mean().backward()
    optimizer.step()
    assert ("batch" in caplog.text) == attends
    if not attends:
        assert 0.57 * full < count("flops", model, x[:1]) <= 0.6 * full


class Restless(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer, self.norm, self.calls = nn.Linear(4, 4), nn.BatchNorm1d(4).eval(), 0
        self.register_buffer("total", torch.zeros(()))

    def forward(self, x):
        self.calls += 1
        self.total += torch.rand(())
        return self.norm(self.layer(x))


@pytest.mark.parametrize("fails", [False, True])
def test_counting_changes_nothing(fails):
    model = Restless()
    before, rng = copy.deepcopy(model.state_dict()), rng_state()
    if fails:
        with pytest.raises(RuntimeError):
            count_flops(model, torch.ones(2, 5))
    else:
        count_flops(model, torch.ones(2, 4))
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
    torch.testing.assert_close(rng_state(), rng)
    assert (model.calls, model.training, model.norm.training, torch.is_grad_enabled()) == (0, True, False, True)
    assert not any(each._forward_hooks or each._forward_pre_hooks for each in model.modules())
    assert torch.backends.mkldnn.enabled
    assert torch.backends.mha.get_fastpath_enabled()


def test_the_passes_that_auto_makes_for_batch_norm_are_not_counted():
    task = problem("normalized mlp")
    run = prepared(task, m.auto())
    train(run, run.optimizer(), task, range(2))
    with torch.no_grad():
        assert count_flops(run.model, task.inputs) * len(task.inputs) == count("flops", task.model, task.inputs)
