"""Pruning at initialisation: closed forms, brute force, and what must not change."""

import copy
import math

import numpy as np
import pytest
import torch
from devices import DEVICE, rng_state
from scipy.stats import norm
from torch import nn
from torch.nn.functional import cross_entropy

import structlearn
from structlearn import methods as m
from structlearn import models
from structlearn.interfaces.process_group import Collectives
from structlearn.sparse import sparsify, weight_scores
from structlearn.sparse.connectivity import Connectivity
from structlearn.sparse.mask_selection import select_masks
from structlearn.sparse.prunable_layers import prunable_layers
from structlearn.structure import Structure

ALONE = Collectives(DEVICE)


@pytest.fixture(autouse=True)
def _seeded():
    torch.manual_seed(0)


def perceptron(*widths, activation="relu"):
    return models.build("mlp", (widths[0],), widths[-1], widths=widths[1:], activation=activation)


def batch(*shape, classes=5):
    return torch.randn(*shape), torch.randint(classes, shape[:1])


def pruned(net, by, **options):
    return sparsify(net, torch.optim.SGD(net.parameters(), lr=0.1), by, **options)


# --- closed forms --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kept", "moment", "rho"), [(0.1, 0.4393, 1.509), (0.01, 0.0845, 3.440), (0.001, 0.0127, 8.875)]
)
def test_a_gaussian_layer_keeps_the_second_moment_of_its_tails_and_is_rescaled_by_its_root(kept, moment, rho):
    t = norm.ppf(1 - kept / 2)
    assert kept + 2 * t * norm.pdf(t) == pytest.approx(moment, abs=5e-5)
    net = nn.Sequential(nn.Linear(1000, 1000))
    before = nn.init.normal_(net[0].weight, std=0.05).detach().clone()
    made = pruned(net, "magnitude", share=1 - kept, example=torch.randn(2, 1000))
    mask = made.masks.kept["0"]
    assert mask.sum() == round(1e6 * kept)
    assert before[mask].square().sum() / before.square().sum() == pytest.approx(moment, rel=0.01)
    assert made.levels[0].factors["0"] == pytest.approx(rho, rel=0.005)
    torch.testing.assert_close(net[0].weight, before.cpu() * mask * made.levels[0].factors["0"])


def test_one_threshold_empties_wide_layers_first():
    net = perceptron(2000, 200, 50, 400, 5)
    before = {name: layer.weight.detach().clone() for name, layer in prunable_layers(net.features).items()}
    made = pruned(
        net.features, "magnitude", share=0.9, scope="global", example=torch.randn(2, 2000), remove_units=False
    )
    t = min(float(before[name][mask].abs().min()) for name, mask in made.masks.kept.items())
    for name, weight in before.items():
        deviation = math.sqrt(2 / weight.shape[1])
        assert made.levels[0].kept[name] / weight.numel() == pytest.approx(math.erfc(t / deviation / 2**0.5), abs=0.012)


@pytest.mark.parametrize(("rescale", "expected"), [(False, 0.4393**30), (True, 1.0)])
def test_thirty_layers_lose_their_signal_unless_they_are_rescaled(rescale, expected):
    net, x = perceptron(*[500] * 31, 5).features, torch.randn(200, 500)
    pruned(net, "magnitude", share=0.9, example=x[:2], rescale=rescale)
    assert 1 / 5 < float(net(x).detach().square().mean() / x.square().mean()) / expected < 5


# --- scores and selection ------------------------------------------------------------------------------


def test_snip_is_the_slope_of_the_loss_along_each_weight_s_own_factor():
    net, (x, y) = perceptron(4, 3, 5, activation="tanh").double(), batch(12, 4)
    layers, x = prunable_layers(net), x.double()
    found = weight_scores.snip_scores(net, layers, [(x[:8], y[:8]), (x[8:], y[8:])], cross_entropy, ALONE)
    with torch.no_grad():
        for name, layer in layers.items():
            for place in np.ndindex(layer.shape):
                value, losses = float(layer.weight[place]), []
                for factor in (1 + 1e-5, 1 - 1e-5, 1):
                    layer.weight[place] = value * factor
                    losses.append(float(cross_entropy(net(x), y, reduction="sum")))
                assert found[name][place] == pytest.approx(abs(losses[0] - losses[1]) / 2e-5, rel=1e-4, abs=1e-6)


def test_snip_takes_the_batch_s_statistics_without_dropout_and_changes_nothing():
    net = models.build("mlp", (6,), 5, widths=[8], batch_norm=True, dropout=0.5)
    (x, y), state, chance = batch(16, 6), copy.deepcopy(net.state_dict()), rng_state()
    found = weight_scores.snip_scores(net, prunable_layers(net), [(x, y)], cross_entropy, ALONE)
    assert all(torch.equal(value, state[name]) for name, value in net.state_dict().items())
    torch.testing.assert_close(rng_state(), chance)
    assert all(each.grad is None for each in net.parameters())
    assert all(each.training for each in net.modules())
    assert net.features[2].track_running_stats
    net.features[-1].p = 0.0
    cross_entropy(net(x), y, reduction="sum").backward()
    torch.testing.assert_close(found["features.1"], (net.features[1].weight * net.features[1].weight.grad).abs())


def test_equal_scores_are_kept_by_their_index():
    net = perceptron(4, 1, 3)
    layers = prunable_layers(net)
    found = {"features.1": torch.tensor([[1.0, 2, 1, 1]]).cpu(), "head": torch.tensor([[1.0], [3], [1]]).cpu()}
    masks, guarded = select_masks(found, 4, Connectivity(Structure(net, torch.randn(2, 4)), layers))
    assert torch.cat([each.flatten() for each in masks.values()]).tolist() == [1, 1, 1, 0, 0, 1, 0]
    assert not any(guarded.values())


class Residual(nn.Module):
    def __init__(self):
        super().__init__()
        self.stem, self.branch, self.head = nn.Linear(2, 2), nn.Linear(2, 2), nn.Linear(2, 2)

    def forward(self, x):
        x = self.stem(x).relu()
        return self.head(x + self.branch(x))


def test_a_layer_keeps_a_live_weight_although_a_shortcut_keeps_the_others_live():
    net = Residual()
    wiring = Connectivity(Structure(net, torch.randn(2, 2)), prunable_layers(net))
    scores = {
        name: torch.full((2, 2), score).cpu() for name, score in {"stem": 2.0, "branch": 1.0, "head": 2.0}.items()
    }
    masks, guarded = select_masks(scores, 8, wiring)
    assert guarded == {"stem": 0, "branch": 1, "head": 0}
    assert all(wiring.live(masks).values())


def test_rounds_prune_among_the_weights_that_are_left_and_start_from_the_same_values():
    net, data = perceptron(20, 30, 20, 5), [batch(50, 20)]
    first, other = copy.deepcopy(net), copy.deepcopy(net)
    half = pruned(other, "snip", share=0.8, batches=data, rescale=False, remove_units=False).masks.kept
    by_hand = pruned(other, "snip", share=0.96, batches=data, rescale=False, remove_units=False).masks.kept
    both = pruned(net, "snip", share=0.96, rounds=2, batches=iter(data), rescale=False, remove_units=False).masks.kept
    for name, mask in both.items():
        assert torch.equal(mask, by_hand[name])
        assert not (mask & ~half[name]).any()
        assert torch.equal(net.get_submodule(name).weight, first.get_submodule(name).weight.cpu() * mask)


def test_the_controls_keep_the_shares_or_the_places():
    net, data = perceptron(20, 30, 20, 5), [batch(50, 20)]
    made = {
        control: pruned(copy.deepcopy(net), "snip", share=0.7, batches=data, control=control, remove_units=False)
        for control in ("none", "shuffle", "reinitialise")
    }
    assert made["none"].levels[0].kept == made["shuffle"].levels[0].kept
    for name, mask in made["none"].masks.kept.items():
        assert not torch.equal(mask, made["shuffle"].masks.kept[name])
        assert torch.equal(mask, made["reinitialise"].masks.kept[name])
        own, new = (made[each].model.get_submodule(name).weight[mask] for each in ("none", "reinitialise"))
        assert abs(np.corrcoef(own.detach(), new.detach())[0, 1]) < 0.4


# --- the guard, and dead units -------------------------------------------------------------------------


def on_a_path(masks):
    """The weights of a perceptron that lie on a path from an input to an output, by products of matrices."""
    matrices = [each.double().to(DEVICE) for each in masks.values()]
    fed, used = [torch.ones(matrices[0].shape[1]).double()], [torch.ones(len(matrices[-1])).double()]
    for forward, backward in zip(matrices, reversed(matrices), strict=True):
        fed.append(forward @ fed[-1])
        used.insert(0, used[0] @ backward)
    return [each.bool() & (used[n + 1] > 0)[:, None] & (fed[n] > 0) for n, each in enumerate(matrices)]


@pytest.mark.parametrize("seed", range(12))
def test_live_weights_are_those_on_a_path_and_every_layer_has_one(seed):
    torch.manual_seed(seed)
    net, by = perceptron(12, 20, 9, 15, 4), ("random", "magnitude", "snip")[seed % 3]
    share = (0.8, 0.9, 0.97, 0.99)[seed % 4]
    made = pruned(copy.deepcopy(net), by, share=share, batches=[batch(9, 12, classes=4)], remove_units=False, seed=seed)
    live, level = on_a_path(made.masks.kept), made.levels[0]
    assert sum(level.kept.values()) == round(615 * (1 - share))
    assert list(level.live.values()) == [int(each.sum()) for each in live]
    assert all(level.live.values())
    smaller = pruned(net, made.masks.kept, example=torch.randn(8, 12))
    assert list(smaller.structure.widths.values()) == [int(each.any(1).sum()) for each in live[:-1]]
    assert all(map(torch.equal, smaller.masks.whole.values(), made.masks.kept.values(), strict=True))
    assert [int(each.sum()) for each in smaller.masks.kept.values()] == list(level.live.values())


def test_the_guard_says_where_it_acted_and_keeps_a_path_even_above_the_count():
    net = perceptron(2000, 30, 4, 5)
    level = pruned(copy.deepcopy(net), "magnitude", share=0.9995, scope="global", example=torch.randn(2, 2000)).levels[
        0
    ]
    assert (level.kept["features.1"], level.guarded["features.1"], sum(level.kept.values())) == (1, 1, 30)
    level = pruned(net, "magnitude", share=0.999999, scope="global", example=torch.randn(2, 2000)).levels[0]
    assert list(level.kept.values()) == list(level.live.values()) == [1, 1, 1]


NETWORKS = {
    "sigmoids, whose constants are absorbed": ("mlp", (30,), {"widths": [40, 40], "activation": "sigmoid"}, 0.95),
    "maxmin": ("mlp", (30,), {"widths": [40, 40], "activation": "maxmin"}, 0.97),
    "lenet": ("lenet", (1, 16, 16), {}, 0.99),
    "resnet": ("resnet18", (3, 8, 8), {"width": 0.125}, 0.997),
    "depthwise": ("mobilenet_v1", (3, 8, 8), {"width": 0.125}, 0.98),
    "concatenated": ("googlenet", (3, 8, 8), {"width": 0.1}, 0.99),
}


@pytest.mark.parametrize("name", NETWORKS)
def test_a_network_has_the_same_output_without_its_dead_units(name):
    kind, shape, options, share = NETWORKS[name]
    net, x = models.build(kind, shape, 5, **options), torch.randn(16, *shape)
    whole, small = (
        structlearn.prepare(net, m.random(share=share, remove_units=remove), example=x, seed=0)
        for remove in (False, True)
    )
    assert not small.sparsifier.levels[0].note
    assert all(small.sparsifier.levels[0].live.values())
    sizes = [sum(each.numel() for each in run.model.parameters()) for run in (whole, small)]
    assert sizes[1] < 0.7 * sizes[0]
    torch.testing.assert_close(small.model(x), whole.model(x), atol=2e-3, rtol=1e-3)


def test_constants_stay_where_no_bias_can_take_them_over():
    net = nn.Sequential(nn.Linear(8, 30), nn.Sigmoid(), nn.Linear(30, 5, bias=False))
    x, other = torch.randn(4, 8), copy.deepcopy(net)
    made = pruned(net, "random", share=0.9, example=x, seed=0)
    pruned(other, "random", share=0.9, example=x, seed=0, remove_units=False)
    assert "no bias can take over" in made.levels[0].note
    assert net[0].out_features < 30
    torch.testing.assert_close(net(x), other(x))


def test_constants_behind_a_batch_norm_are_those_of_training():
    net = nn.Sequential(nn.Linear(8, 30), nn.BatchNorm1d(30), nn.Sigmoid(), nn.Linear(30, 5))
    x, other = torch.randn(16, 8), copy.deepcopy(net)
    assert not pruned(net, "random", share=0.85, example=x, seed=0).levels[0].note
    pruned(other, "random", share=0.85, example=x, seed=0, remove_units=False)
    torch.testing.assert_close(net(x), other(x), atol=1e-4, rtol=1e-4)


class Fixed(nn.Module):
    def __init__(self):
        super().__init__()
        self.one, self.two = nn.Conv1d(2, 30, 3), nn.Linear(60, 5)

    def forward(self, x):
        return self.two(self.one(x).relu().view(-1, 60))


def test_a_network_with_sizes_in_its_code_is_pruned_and_keeps_its_units():
    net, x = Fixed(), torch.randn(4, 2, 4)
    made = pruned(net, "random", share=0.95, example=x, seed=0)
    assert "depends on the sizes" in made.levels[0].note
    assert net(x).shape == (4, 5)
    assert sum(int(each.weight.count_nonzero()) for each in (net.one, net.two)) == 24


# --- masks hold ----------------------------------------------------------------------------------------


class Mixing(torch.optim.SGD):
    """An optimiser that moves weights whose gradients are 0."""

    def step(self):
        for parameter in self.param_groups[0]["params"]:
            parameter.data.add_(0.01)


OPTIMISERS = {
    "momentum and decay": lambda p: torch.optim.SGD(p, lr=0.1, momentum=0.9, weight_decay=0.1, nesterov=True),
    "fused": lambda p: torch.optim.SGD(p, lr=0.1, momentum=0.9, weight_decay=0.1, fused=True),
    "adam": lambda p: torch.optim.Adam(p, weight_decay=0.1),
    "adamw": torch.optim.AdamW,
    "adagrad": torch.optim.Adagrad,
    "rmsprop": lambda p: torch.optim.RMSprop(p, momentum=0.5),
    "mixing": Mixing,
}


def train(run, optimizer, data, steps=4):
    for _ in range(steps):
        run.loss(run.model(data[0]), data[1]).backward()
        optimizer.step()
        optimizer.zero_grad()


def check_held(run, before):
    for name, layer in run.sparsifier.masks.layers.items():
        mask = run.sparsifier.masks.kept[name]
        assert not (layer.weight.cpu() * ~mask).any()
        assert not torch.equal(layer.weight, before[layer.path])


@pytest.mark.parametrize("name", OPTIMISERS)
def test_no_optimiser_revives_a_weight(name):
    data = batch(32, 10)
    run = structlearn.prepare(perceptron(10, 20, 20, 5), m.snip(share=0.8), batches=[data])
    before = copy.deepcopy(run.model.state_dict())
    train(run, run.optimizer(OPTIMISERS[name]), data)
    check_held(run, before)


BESIDE = [
    "alrao", "alrao_adam", "scala", "shade", "reve", "dropout", "dropconnect", "input_noise", "weight_noise",
    "label_noise", "label_smoothing", "variational", "l2_penalty", "l1_penalty", "group_lasso_penalty",
    "reversed_group_lasso_penalty", "sparse_group_lasso_penalty", "maxmin", "ema", "clip",
    "targeted_dropout",
]  # fmt: skip


@pytest.mark.parametrize("name", BESIDE)
def test_masks_hold_beside_every_other_method(name):
    data = batch(32, 10)
    run = structlearn.prepare(
        perceptron(10, 20, 20, 5), getattr(m, name)(), m.snip(share=0.85), batches=[data], samples=32
    )
    before = copy.deepcopy(run.model.state_dict())
    train(run, run.optimizer(), data)
    check_held(run, before)
    plain = run.export_model()
    assert sum(run.structure.widths.values()) < 40
    kept = sum(int(layer.weight.count_nonzero()) for layer in prunable_layers(plain).values())
    assert 0 < kept <= sum(run.sparsifier.levels[0].live.values())
    assert not any(isinstance(each, torch.Tensor) for module in plain.modules() for each in vars(module).values())


@pytest.mark.parametrize(
    "method", [m.variational(deviation=1.0), m.weight_noise(deviation=1.0)], ids=lambda each: each.name
)
def test_noise_brings_no_pruned_weight_into_a_forward_pass(method):
    run = structlearn.prepare(nn.Sequential(nn.Linear(30, 4)), method, m.random(), example=torch.eye(30), samples=9)
    for mode in (True, False):
        x = torch.eye(30, requires_grad=True)
        run.model.train(mode)(x)[0].square().sum().backward()
        assert torch.equal(x.grad[0] != 0, run.sparsifier.masks.kept["0"].any(0))


def test_the_norm_that_is_clipped_is_that_of_the_kept_weights():
    data = batch(32, 10)
    run = structlearn.prepare(perceptron(10, 20, 5), m.clip(norm=0.01), m.random(share=0.5), example=data[0])
    before = nn.utils.parameters_to_vector(run.model.parameters()).detach()
    train(run, run.optimizer(torch.optim.SGD, lr=1.0), data, 1)
    assert (nn.utils.parameters_to_vector(run.model.parameters()).detach() - before).norm() == pytest.approx(
        0.01, rel=1e-3
    )


def test_one_call_holds_the_masks_in_a_plain_loop_whose_optimiser_had_momentum():
    net, (x, y) = perceptron(10, 20, 5), batch(32, 10)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9)
    losses = []
    for step in range(30):
        if step == 2:
            made = sparsify(net, optimizer, "snip", share=0.8, batches=[(x, y)])
        losses.append(cross_entropy(net(x), y))
        losses[-1].backward()
        optimizer.step()
        optimizer.zero_grad()
    assert losses[-1] < 0.8 * losses[2]
    assert all(torch.equal(net.get_submodule(name).weight != 0, mask) for name, mask in made.masks.kept.items())


def test_a_trained_network_is_not_rescaled_and_only_named_layers_are_pruned():
    net, x = perceptron(10, 20, 5), torch.randn(4, 10)
    run = structlearn.prepare(net, m.magnitude(share=0.5, layers=["head"]), example=x, trained=True)
    assert run.sparsifier.levels[0].factors == {"head": 1.0}
    assert run.model.features[1].weight.all()


def test_one_call_sees_by_itself_that_a_network_was_trained():
    net, x = models.build("mlp", (10,), 5, batch_norm=True), torch.randn(4, 10)
    net(x).square().mean().backward()
    torch.optim.SGD(net.parameters(), lr=0.1).step()
    assert set(pruned(net, "magnitude", share=0.5, example=x).levels[0].factors.values()) == {1.0}


def test_an_embedding_keeps_the_weights_that_it_shares_with_the_output_layer():
    net = nn.Sequential(nn.Embedding(9, 6), nn.Linear(6, 6), nn.Linear(6, 9))
    net[2].weight = net[0].weight
    assert list(pruned(net, "random", example=torch.arange(4)).masks.kept) == ["1"]
    assert net[0].weight.all()


def test_a_new_network_resumes_from_the_state_of_a_sparse_one():
    data = batch(32, 10)
    run, new = (
        structlearn.prepare(perceptron(10, 20, 20, 5), m.snip(), batches=[data], resuming=each)
        for each in (False, True)
    )
    optimizers = [each.optimizer() for each in (run, new)]
    with pytest.raises(RuntimeError, match="load its state"):
        train(new, optimizers[1], data)
    train(run, optimizers[0], data)
    new.load_state_dict(copy.deepcopy(run.state_dict()))
    alone = perceptron(10, 20, 20, 5)
    pruned(alone, run.sparsifier.masks.whole, example=data[0])
    alone.load_state_dict(run.model.state_dict())
    for each, optimizer in zip((run, new), optimizers, strict=True):
        train(each, optimizer, data)
    assert torch.equal(run.model(data[0]), new.model(data[0]))


def test_an_optimiser_needs_no_learning_rate():
    run = structlearn.prepare(perceptron(10, 20, 5), m.random(), example=torch.randn(2, 10))
    assert "lr" not in run.optimizer(torch.optim.Optimizer, defaults={}).param_groups[0]


# --- mistakes ------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("methods", "options", "told"),
    [
        ([m.snip()], {"example": torch.ones(2, 10)}, r"give batches=\[\(inputs, targets\)\]"),
        ([m.snip()], {"batches": batch(4, 10)}, "batches are pairs, got a Tensor"),
        ([m.snip()], {"batches": [(torch.full((2, 10), math.nan), torch.ones(2).long())]}, "are not finite"),
        ([m.magnitude()], {}, "give one: prepare"),
        ([m.random(layers=["haed"])], {"example": torch.ones(2, 10)}, "did you mean 'head'"),
        ([m.random(), m.norm(strength=1e-3)], {"example": torch.ones(2, 10)}, "take one of them"),
        ([m.random(), m.ticket()], {"example": torch.ones(2, 10)}, "take one of them"),
        ([m.ticket(share=0.5, rate=0.1, rounds=2)], {"example": torch.ones(2, 10)}, "leave one out"),
        ([m.ticket(rate=1e-9)], {"example": torch.ones(2, 10)}, "more than 1000 rounds"),
    ],
)
def test_mistakes_are_reported(methods, options, told):
    with pytest.raises(ValueError, match=told):
        structlearn.prepare(perceptron(10, 20, 5), *methods, **options)


def test_layers_without_any_score_are_named():
    net = models.build("mlp", (10,), 5, widths=[8], batch_norm=True)
    nn.init.zeros_(net.features[2].weight)
    with pytest.raises(ValueError, match=r"have the score 0 \(features.1, head\)"):
        pruned(net, "snip", batches=[batch(8, 10)])


@pytest.mark.parametrize(
    ("by", "options", "told"),
    [
        ("snap", {}, "did you mean 'snip'"),
        ("random", {"share": 99}, "below 1, got 99"),
        ("random", {"rounds": 3}, "rounds are for snip"),
        ({}, {}, "no mask is given"),
        ({"head": torch.ones(5, 19)}, {}, r"has the shape \(5, 19\), its weight \(5, 20\)"),
        ({"head": torch.randn(5, 20)}, {}, "other values than 0 and 1"),
        ({"tail": torch.ones(5, 20)}, {}, "unknown layer to prune 'tail'"),
    ],
)
def test_mistakes_in_one_call_are_reported_and_change_nothing(by, options, told):
    net = perceptron(10, 20, 5)
    with pytest.raises(ValueError, match=told):
        pruned(net, by, example=torch.ones(2, 10), **options)
    assert net.head.weight.all()
