"""Integer attributes that follow a set."""

from dataclasses import dataclass
from itertools import pairwise

import pytest
import torch
from torch import nn

from structlearn.structure import Plan, Structure

X = torch.randn(2, 5, generator=torch.Generator().manual_seed(0))


@dataclass(frozen=True)
class Config:
    width: int = 8


class Net(nn.Module):
    def __init__(self, config, reshaped):
        super().__init__()
        self.config, self.reshaped = config, str(reshaped)
        self.layers = nn.ModuleList(nn.Linear(*each) for each in pairwise([5, *[config.width] * 6, 3]))

    def forward(self, x):
        for name, layer in self.layers.named_children():
            x = layer(x).view(len(x), self.config.width) if name == self.reshaped else layer(x)
        return x


@pytest.mark.parametrize("reshaped", range(6))
def test_an_attribute_follows_the_right_one_of_several_equal_sets(reshaped):
    structure = Structure(Net(Config(), reshaped), X)
    assert len(structure.sets) == 6
    assert [each.follows for each in structure.attributes] == [f"layers.{reshaped}"]


def test_a_cut_leaves_a_configuration_alone_that_another_model_has_too():
    config = Config()
    model, teacher = Net(config, 0), Net(config, 0)
    model.layers.settings = {"of": config}
    Structure(model, X).apply(Plan({"layers.0": (0, 1, 2)}))
    assert (config.width, model.config.width) == (8, 3)
    assert model.layers.settings["of"] is model.config
    assert model(X).shape == teacher(X).shape
