"""A described model computes what the original does, and a description names nothing but layers and operations."""

import json

import pytest
import torch
from torch import nn
from torch.nn import functional

from structlearn.rebuild.layer_description import build_layers, describe_layers, named_tensors

pytestmark = pytest.mark.cpu


class Mixed(nn.Module):
    def __init__(self):
        super().__init__()
        self.width = 4
        self.stem = nn.Sequential(nn.Conv2d(1, 4, 3, padding=1, padding_mode="reflect"), nn.BatchNorm2d(4))
        self.blocks = nn.ModuleList([nn.TransformerEncoderLayer(4, 2, 8, activation="gelu", batch_first=True)] * 2)
        self.lstm = nn.LSTM(4, 4, batch_first=True)
        self.scale = nn.Parameter(torch.randn(4))

    def forward(self, images):
        x = functional.max_pool2d(self.stem(images), 2)
        x = x.view(x.shape[0], self.width, -1).transpose(1, 2)
        for block in self.blocks:
            x = x + functional.dropout(block(x), training=self.training)
        states, _ = self.lstm(x)
        return torch.cat([states[:, -1] * self.scale, x[..., 0]], dim=1)


def as_json(model):
    return json.dumps(describe_layers(model, will_be_pruned=False))


@pytest.mark.parametrize("training", [True, False])
def test_the_rebuilt_model_gives_the_same_outputs(training):
    model, images = Mixed(), torch.randn(3, 1, 4, 4)
    rebuilt = build_layers(json.loads(as_json(model)), named_tensors(model))
    assert list(rebuilt.state_dict()) == list(model.state_dict())
    outputs = []
    for network in (model, rebuilt):
        torch.manual_seed(0)
        outputs.append(network.train(training)(images))
    assert torch.equal(*outputs)


def test_hooks_and_sizes_that_pruning_changes_are_not_described():
    hooked = nn.ReLU()
    hooked.register_forward_hook(lambda *_: None)
    with pytest.raises(ValueError, match="ReLU uses <lambda>"):
        as_json(hooked)
    with pytest.raises(ValueError, match="ParametrizedLinear"):
        as_json(nn.utils.parametrizations.weight_norm(nn.Linear(2, 2)))
    with pytest.raises(ValueError, match="Mixed has sizes as attributes"):
        describe_layers(Mixed(), will_be_pruned=True)


@pytest.mark.parametrize(
    ("name", "other"),
    [("torch.cat", "torch.load"), ("transpose", "numpy"), ("shape", "__class__"), ("LSTM", "init"), ("stem", "a()")],
)
def test_a_description_with_other_names_is_refused(name, other):
    model = Mixed()
    description = json.loads(as_json(model).replace(f'"{name}"', f'"{other}"'))
    with pytest.raises((KeyError, ValueError)):
        build_layers(description, named_tensors(model))(torch.randn(3, 1, 4, 4))


@pytest.mark.parametrize(
    "state",
    [
        {"a()": 1},
        ["list", [["tuple", ["a()", 1]]]],
        ["dict", [["tuple", ["_buffers", {"a()": None}]]]],
        ["dict", [["tuple", ["forward", ["function", "torch.abs"]]]]],
    ],
)
def test_attributes_cannot_avoid_the_check_of_names_or_replace_methods(state):
    with pytest.raises(ValueError, match=r"not encoded|not those of a ReLU"):
        build_layers({"": ["ReLU", state]}, {})
