"""Finding and removing whole residual blocks."""

import copy

import pytest
import torch
from tiny_transformers import count, logits, transformer
from torch import nn

from structlearn.structure import Plan, Structure, cut_copy


class Residual(nn.Module):
    def __init__(self, how="sum"):
        super().__init__()
        self.how = how
        self.branch = nn.Sequential(nn.Linear(6, 10), nn.BatchNorm1d(10), nn.ReLU(), nn.Linear(10, 6))

    def forward(self, x):
        self.kept = y = self.branch(x)
        return x * y if self.how == "gate" else x + y


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.last = nn.Linear(3, 6), nn.Linear(6, 2)
        self.blocks = nn.Sequential(Residual(), Residual("gate"), Residual(), Residual(), *[Residual()] * 2)

    def forward(self, x):
        return self.last(self.blocks(self.first(x)) + self.blocks[2].kept)


X = torch.randn(4, 3, generator=torch.Generator().manual_seed(0))


def test_a_block_adds_to_its_input_is_called_once_and_gives_away_nothing_else():
    assert list(Structure(Net(), X).blocks) == ["blocks.0", "blocks.3"]


@pytest.mark.parametrize(
    ("name", "layers"), [("bert", "bert.encoder.layer"), ("gpt2", "transformer.h"), ("torch", "1.layers")]
)
def test_a_removed_layer_is_as_one_that_is_deleted_from_its_list(name, layers):
    model, example = transformer(name)
    reference, structure = copy.deepcopy(model), Structure(model, example)
    assert list(structure.blocks) == [f"{layers}.1", f"{layers}.2"]
    structure.apply(structure.without_blocks([f"{layers}.2"]))
    del reference.get_submodule(layers)[2]
    assert count(model) == count(reference)
    with torch.no_grad():
        torch.testing.assert_close(logits(model, example), logits(reference, example))


def test_optimizer_copies_later_cuts_and_the_whole_plan_follow_a_removal():
    model = Net()
    twin, fresh, structure = copy.deepcopy(model), copy.deepcopy(model), Structure(model, X)
    optimizer = torch.optim.Adam(model.parameters())
    for plan in (Plan({"first": (0, 2, 5)}), structure.without_blocks(["blocks.0"]), Plan({"first": (1, 2)}), Plan()):
        model(X).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        cut_copy(twin, structure.apply(plan, optimizer))
    assert structure.widths["blocks.0.branch.0"] == count(model.blocks[0]) == 0
    Structure(fresh, X).apply(Plan.from_dict(structure.plan.as_dict()))
    for other in (twin, fresh):
        other.load_state_dict(model.state_dict())
        assert torch.equal(other.eval()(X), model.eval()(X))


def test_a_set_is_emptied_only_with_its_whole_block():
    structure = Structure(*transformer("plain"))
    with pytest.raises(ValueError, match=r"leaves no unit of 2\.qkv"):
        structure.apply(Plan({"2.qkv": ()}))
    with pytest.raises(ValueError, match="block"):
        structure.without_blocks(["0"])


def test_a_module_that_a_removed_block_shares_with_others_still_acts_there():
    activation, blocks = nn.Tanh(), [Residual(), Residual()]
    for block in blocks:
        block.branch[2] = activation
    model = nn.Sequential(nn.Linear(3, 6), *blocks, activation, nn.Linear(6, 2)).eval()
    expected, structure = nn.Sequential(model[0], *model[2:])(X), Structure(model, X)
    structure.apply(structure.without_blocks(["1"]))
    assert torch.equal(model(X), expected)


class Passing(Residual):
    def forward(self, x, extra):
        return super().forward(x), extra


class Chain(nn.Module):
    def __init__(self, extra):
        super().__init__()
        self.first, self.last, self.extra = nn.Linear(3, 6), nn.Linear(6, 2), extra
        self.blocks = nn.ModuleList([Passing(), Passing()])

    def forward(self, x):
        hidden, extra = self.blocks[0](self.first(x), x[:, :1] if self.extra == "mask" else len(x))
        if self.extra == "size":
            hidden = hidden.view(extra, -1)
        elif extra is not None:
            hidden = hidden * extra
        return self.last(self.blocks[1](hidden, None)[0])


@pytest.mark.parametrize("extra", ["mask", "size"])
def test_a_block_stays_if_what_it_passes_on_is_needed(extra):
    assert list(Structure(Chain(extra), X).blocks) == ["blocks.1"]
