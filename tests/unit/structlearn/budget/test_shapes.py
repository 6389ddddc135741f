"""`budget` on transformers: heads, hidden units, width and depth against each other, and uniform layers."""

import pytest
import torch
from tiny_transformers import TOKENS, count, logits, transformer

from structlearn import methods, prepare
from structlearn.arguments.sizes import parse_size
from structlearn.budget import SizeLimit
from structlearn.budget.latency import Latency
from structlearn.budget.shapes import Shapes
from structlearn.structure import Structure
from structlearn.torch_utils.flop_count import count_flops


def widths_at(size, factors, *, uniform=False, measure="flops"):
    """Return the widths at a size, if each set's units share an importance of 1 or of its factor."""
    structure = Structure(*transformer("plain"))
    limit = SizeLimit(structure, TOKENS, [parse_size(measure, size)], uniform=uniform)
    importance = {name: torch.full([width], factors.get(name, 1) / width) for name, width in structure.widths.items()}
    plan = limit.plan(importance, limit.limits[0])
    assert 0.9 * limit.limits[0] <= limit.measure.size_after(plan) <= limit.limits[0]
    structure.apply(plan)
    return structure.widths


def test_what_the_loss_needs_least_goes():
    widths = widths_at(0.74, {"2.qkv": 0.02, "3.mlp.1": 0.02, "0": 100})
    assert (widths["2.qkv"], widths["1.qkv"], widths["0"], widths["1.mlp.1"]) == (1, 4, 32, 128)
    assert widths["3.mlp.1"] < 100
    assert list(widths_at(0.5, {"0": 0.01}).values())[1:] == [4, 128] * 3


@pytest.mark.parametrize("measure", ["flops", "parameters"])
@pytest.mark.parametrize("uniform", [False, True])
def test_a_layer_that_the_loss_does_not_need_goes_as_a_whole(uniform, measure):
    widths = widths_at(0.6, {"2.qkv": 1e-3, "2.mlp.1": 1e-3, "0": 100}, uniform=uniform, measure=measure)
    assert (widths["2.qkv"], widths["2.mlp.1"]) == (0, 0)
    assert widths["3.qkv"] > 0


def test_uniform_layers_keep_one_shape_and_their_heads_fill_the_width():
    widths = widths_at(0.3, {"1.qkv": 5, "3.mlp.1": 2}, uniform=True)
    assert widths["1.qkv"] == widths["2.qkv"] == widths["3.qkv"] == widths["0"] / 8 < 4
    assert widths["1.mlp.1"] == widths["2.mlp.1"] == widths["3.mlp.1"]


def test_uniform_heads_stay_if_the_width_is_the_output():
    model, example = transformer("plain")
    structure = Structure(model[:-1], example)
    names = list(structure.widths)
    assert [[names[each] for each in link] for link in Shapes(structure, uniform=True).links] == [
        ["1.mlp.1", "2.mlp.1", "3.mlp.1"]
    ]


@pytest.mark.parametrize(("name", "options"), [("bert", {"uniform": True}), ("llama", {}), ("torch", {})])
def test_a_training_meets_its_budget(name, options):
    model, example = transformer(name)
    full = count_flops(model, example)
    run = prepare(model.train(), methods.budget(flops=0.25, **options), example=example, steps=40, trained=False)
    optimizer = run.optimizer(torch.optim.AdamW, lr=0.003)
    for _ in range(18):
        output = logits(run.model, example)
        (output - torch.arange(output.shape[-1]) % 2).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    assert run.pruner.next_cut is None
    assert 0.95 <= count_flops(run.export_model(), example) / (0.25 * full) <= 1


def test_a_latency_budget_removes_layers_if_it_is_their_calls_that_take_the_time(monkeypatch):
    def seconds(_self, models, _effort):
        return [1 + sum(layer.qkv.weight.numel() > 0 for layer in each[1:4]) + 1e-7 * count(each) for each in models]

    monkeypatch.setattr(Latency, "_seconds", seconds)
    widths = widths_at(0.77, {"3.qkv": 0.5}, measure="latency")
    assert list(widths.values()) == [32, 4, 128, 4, 128, 0, 0]
