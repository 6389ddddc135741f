"""Heads and the embedding width of transformers, and the attributes that follow them."""

import copy
import logging
from types import SimpleNamespace

import pytest
import torch
from tiny_transformers import TOKENS, Layer, count, logits, stack, transformer
from torch import nn

from structlearn import methods, prepare
from structlearn.structure import Plan, Structure, cut_copy, verify
from structlearn.structure.verify import outgoing_entries, wrong_sets, zero_entries

MODELS = ["plain", "torch", "bert", "gpt2", "llama", "one key", "phi3", "bart", "t5", "vit", "swin"]


def heads(structure):
    return {name: each.size for name, each in structure.sets.items() if each.is_heads}


def halving(structure):
    return Plan({name: tuple(range(1, size, 2)) for name, size in structure.widths.items()})


@pytest.mark.parametrize("name", MODELS)
def test_heads_and_width_are_cut_and_the_model_trains(name):
    model, example = transformer(name)
    structure, before, twin = Structure(model, example), count(model), copy.deepcopy(model)
    assert set(heads(structure).values()) == {4}
    assert wrong_sets(structure, example) == {}

    # A different head of each layer, whose output is not used, goes without a trace.
    plan = Plan({each: tuple(h for h in (3, 0, 2, 1) if h != at % 4) for at, each in enumerate(heads(structure))})
    zero_entries(outgoing_entries(structure, plan))
    with torch.no_grad():
        expected = logits(model, example)
        cut = structure.apply(plan)
        torch.testing.assert_close(logits(model, example), expected)
    cut_copy(twin, cut)
    assert logits(twin, example).shape == expected.shape

    model, _ = transformer(name)
    structure = Structure(model, example)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    losses = []
    for step in range(6):
        if step == 1:
            structure.apply(halving(structure), optimizer)
        losses.append((logits(model, example) - 1).square().mean())
        optimizer.zero_grad()
        losses[-1].backward()
        optimizer.step()
    assert count(model) < 0.32 * before
    assert losses[-1] < losses[1]


@pytest.mark.parametrize("name", ["gpt2", "llama"])
def test_a_cut_language_model_generates_the_same_with_its_cache(name):
    model, example = transformer(name)
    structure = Structure(model, example)
    structure.apply(halving(structure).then(structure.without_blocks(list(structure.blocks)[:1])))
    options = {"max_new_tokens": 4, "do_sample": False, "pad_token_id": 0}
    assert model.get_input_embeddings().weight is model.get_output_embeddings().weight
    assert torch.equal(*(model.generate(TOKENS, use_cache=each, **options) for each in (True, False)))


def test_only_the_attributes_that_the_forward_pass_needs_follow_even_if_others_have_their_value():
    model = stack(Layer(width=16), Layer(width=16), width=16)  # 4 heads of 4 channels
    structure = Structure(model, TOKENS)
    structure.apply(Plan({"0": tuple(range(10)), "1.qkv": (0, 2, 3), "2.qkv": (1,)}))
    assert [(each.heads, each.head_dim, each.inner, each.width) for each in model[1:3]] == [
        (3, 4, 12, 10),
        (1, 4, 4, 10),
    ]
    assert model(TOKENS).shape == (2, 7, 5)


def test_a_size_follows_in_a_tuple_and_in_a_configuration():
    class Flat(nn.Module):
        def __init__(self):
            super().__init__()
            self.config, self.shape = SimpleNamespace(features=24, other=6), (6, 2, 2)
            self.first, self.second = nn.Linear(3, 24), nn.Conv2d(6, 6, 1)
            self.head = nn.Linear(24, 2)

        def forward(self, x):
            return self.head(self.second(self.first(x).view(-1, *self.shape)).view(-1, self.config.features))

    model, example = Flat(), torch.randn(2, 3)
    Structure(model, example).apply(Plan({"first": (0, 1, 2), "second": (4, 5)}))
    assert (model.shape, vars(model.config)) == ((3, 2, 2), {"features": 8, "other": 6})
    verify(Flat(), example)


def test_heads_that_take_their_size_from_the_input_are_coupled_with_the_width():
    model = stack(Layer("shape"), Layer("shape"))
    structure = Structure(model, TOKENS)
    assert structure.widths == {"0": 4, "1.mlp.1": 128, "2.mlp.1": 128}
    structure.apply(Plan({"0": (0, 3)}))
    assert (model[1].heads, model[2].out.weight.shape, model(TOKENS).shape) == (2, (16, 16), (2, 7, 5))


def test_a_set_is_coupled_with_the_one_whose_size_it_takes():
    class Reduced(nn.Module):
        def __init__(self):
            super().__init__()
            self.first, self.second, self.head = nn.Linear(3, 8), nn.Linear(8, 8), nn.Linear(8, 2)

        def forward(self, x):
            x = self.first(x)
            return self.head(self.second(x).view(x.shape))

    assert Structure(Reduced(), torch.randn(2, 3)).widths == {"first": 8}
    verify(Reduced(), torch.randn(2, 3))


def test_the_width_passes_masking_in_place_weight_normalization_and_selection_of_tokens():
    class Speech(nn.Module):
        def __init__(self):
            super().__init__()
            self.first, self.head, self.token = nn.Linear(3, 8), nn.Linear(8, 2), nn.Parameter(torch.randn(8))
            self.positions = nn.utils.parametrizations.weight_norm(nn.Conv1d(8, 8, 3, padding=1), dim=2)

        def forward(self, x):
            hidden, is_low = self.first(x), x[..., 0] < 0
            if is_low.any():
                hidden[is_low] = self.token
            hidden = hidden + self.positions(hidden.mT).mT.roll(1, 1)
            hidden.masked_fill_(is_low[..., None].expand_as(hidden), 0)
            last = hidden.gather(1, is_low.long().argmin(1)[:, None, None].expand(-1, 1, hidden.shape[2]))
            return self.head(hidden[torch.arange(len(x)), is_low.sum(1) // 2] + last[:, 0])

    model, example = Speech(), torch.randn(2, 5, 3, generator=torch.Generator().manual_seed(0))
    assert list(Structure(model, example).widths.values()) == [8]
    assert Structure(model, example, ["channels"]).widths == {}
    verify(model, example)


def test_where_one_set_cannot_be_cut_the_others_still_are():
    model = stack(Layer(), Layer("literal"), Layer())
    structure = Structure(model, TOKENS)
    assert list(heads(structure)) == ["1.qkv", "3.qkv"]
    assert "hard-coded size" in structure.fixed["2.qkv"]
    structure.apply(halving(structure))
    assert model(TOKENS).shape == (2, 7, 5)
    assert model[2].qkv.weight.shape == (96, 16)


def test_heads_whose_slopes_depend_on_their_position_stay():
    model, example = transformer("bloom")
    structure = Structure(model, example)
    assert (heads(structure), sorted(structure.widths.values())) == ({}, [32, 128, 128, 128])
    assert wrong_sets(structure, example) == {}


class Numbered(nn.Module):
    def forward(self, x):
        return x * torch.arange(x.shape[1])


def test_a_training_prunes_the_sets_that_pass_the_check_and_names_the_other(caplog):
    model = nn.Sequential(nn.Linear(3, 16), Numbered(), nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 2))
    run = prepare(model, methods.budget(parameters=0.5), example=torch.randn(4, 3), steps=20)
    with caplog.at_level(logging.WARNING, "structlearn"):
        run.optimizer(torch.optim.SGD, lr=0.1)
    assert run.structure.widths == {"2": 32}
    assert "the units of 0 are not pruned" in caplog.text


@pytest.mark.parametrize(
    ("units", "expected"),
    [
        (["channels"], {"1.mlp.1": 128}),
        (["heads"], {"1.qkv": 4}),
        (["width", "channels"], {"0": 32, "1.mlp.1": 128}),
    ],
)
def test_units_names_what_may_be_removed(units, expected):
    structure = Structure(stack(Layer()), TOKENS, units)
    assert (structure.widths, structure.blocks) == (expected, {})


def test_an_unknown_kind_of_units_is_refused():
    with pytest.raises(ValueError, match="heads"):
        Structure(stack(Layer()), TOKENS, ["head"])


def test_a_cache_of_tuples_shrinks_with_the_model():
    class Cached(nn.Sequential):
        def forward(self, x):
            keys = self[0](x)
            return {"logits": self[1](keys), "past_key_values": ((keys, keys),)}  # as in transformers 4

    assert Structure(Cached(nn.Linear(4, 8), nn.Linear(8, 3)), torch.randn(2, 4)).widths == {"0": 8}
