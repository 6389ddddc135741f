"""Which parameters weight decay acts on, and that it does so in any training."""

import copy
from typing import Any

import pytest
import torch
from torch import nn

import structlearn
from structlearn import methods as m
from structlearn.alrao import SGD, Adam, Heads
from structlearn.inspection.weight_decay import no_decay_parameters

LAYERS: dict[str, tuple[nn.Module, str]] = {
    "linear": (nn.Linear(3, 2), "bias"),
    "one output": (nn.Linear(3, 1), "bias"),
    "convolution": (nn.Conv2d(3, 2, 1), "bias"),
    "embedding": (nn.Embedding(4, 3), ""),
    "recurrent": (nn.LSTM(3, 2), "bias_ih_l0 bias_hh_l0"),
    "attention": (nn.MultiheadAttention(4, 2, add_bias_kv=True), "in_proj_bias bias_k bias_v out_proj.bias"),
    "batch norm": (nn.BatchNorm1d(3), "weight bias"),
    "layer norm of a map": (nn.LayerNorm((3, 4)), "weight bias"),
    "root mean square norm of a map": (nn.RMSNorm((3, 4)), "weight"),
    "slopes": (nn.PReLU(3), "weight"),
    "Alrao's heads": (Heads(nn.Linear(3, 2), 4), "bias"),
}


@pytest.mark.parametrize("name", LAYERS)
def test_biases_normalisations_and_vectors_are_spared(name: str) -> None:
    layer, wanted = LAYERS[name]
    found = {id(each) for each in no_decay_parameters(layer, "weights")}
    assert {name for name, each in layer.named_parameters() if id(each) in found} == set(wanted.split())
    assert no_decay_parameters(layer, "all") == []


def network() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 6), nn.ReLU(), nn.LayerNorm(6), nn.Linear(6, 3))


def train(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    for step in range(20):
        generator = torch.Generator().manual_seed(step)
        x, y = torch.randn(8, 4, generator=generator), torch.randint(3, (8,), generator=generator)
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()


@pytest.mark.parametrize(
    ("kind", "theirs", "options"),
    [(SGD, torch.optim.SGD, {"momentum": 0.9}), (SGD, torch.optim.SGD, {}), (Adam, torch.optim.Adam, {})],
)
def test_with_one_rate_alraos_optimisers_do_what_torchs_do_with_two_groups(
    kind: Any, theirs: Any, options: dict[str, float]
) -> None:
    model = network()
    twin = copy.deepcopy(model)
    groups = [
        {"params": [twin[0].weight, twin[3].weight], "weight_decay": 0.3},
        {"params": [twin[0].bias, *twin[2].parameters(), twin[3].bias]},
    ]
    train(model, kind(model, lr_min=0.01, lr_max=0.01, weight_decay=0.3, decay="weights", **options))
    train(twin, theirs(groups, lr=0.01, **options))
    for one, other in zip(model.parameters(), twin.parameters(), strict=True):
        torch.testing.assert_close(one, other, rtol=1e-4, atol=1e-5)


def test_a_loop_by_hand_takes_it_too() -> None:
    run = structlearn.prepare(network(), m.dropout())
    weights, rest = run.optimizer(torch.optim.SGD, lr=0.1, weight_decay=0.3, decay="weights").param_groups
    assert (weights["weight_decay"], rest["weight_decay"]) == (0.3, 0.0)
    assert [each.dim() for each in weights["params"]] == [2, 2]
    assert len(rest["params"]) == 4
    with pytest.raises(ValueError, match="alrao has an optimizer of its own"):
        structlearn.prepare(network(), m.alrao()).optimizer(decay="weights")
    with pytest.raises(ValueError, match="unknown decay 'weight'"):
        structlearn.prepare(network(), m.dropout()).optimizer(weight_decay=0.1, decay="weight")
