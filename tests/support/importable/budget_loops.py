"""Small models of every kind, a training loop, and independent counts, for the tests of `budget`."""

from itertools import pairwise
from typing import NamedTuple

import pytest
import torch
from torch import nn
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.utils.parametrizations import weight_norm
from torch.utils.flop_counter import FlopCounterMode

import structlearn

STEPS, UNTIL = 12, 10
"""Enough for several cuts."""


def mlp(*widths, norm=False):
    layers, sizes = [], [8, *(widths or (96, 64))]
    for inputs, outputs in pairwise(sizes):
        layers += [nn.Linear(inputs, outputs), *[nn.BatchNorm1d(outputs)] * norm, nn.ReLU()]
    return nn.Sequential(*layers, nn.Linear(sizes[-1], 3))


def conv(inputs, outputs, kernel=3, *, norm=True, **options):
    layer = nn.Conv2d(inputs, outputs, kernel, padding=kernel // 2, **options)
    return nn.Sequential(layer, *[nn.BatchNorm2d(outputs)] * norm, nn.ReLU())


def cnn(*middle, channels=32, norm=True):
    return nn.Sequential(conv(2, 32, norm=norm), *middle, nn.Flatten(), nn.Linear(16 * channels, 3))


class Residual(nn.Sequential):
    def forward(self, x):
        return x + super().forward(x)


class Dense(nn.Sequential):
    def forward(self, x):
        return torch.cat([x, super().forward(x)], 1)


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.lstm = nn.Embedding(11, 24), nn.LSTM(24, 48, 2, batch_first=True)
        self.head = nn.Linear(48, 3)

    def forward(self, tokens):
        return self.head(self.lstm(self.embedding(tokens))[0][:, -1])


class Tied(nn.Module):
    """Its output layer is the embedding: as a layer with the same weight, or as a product."""

    def __init__(self, *, layer):
        super().__init__()
        self.embedding, self.up, self.down = nn.Embedding(200, 40), nn.Linear(40, 48), nn.Linear(48, 40)
        self.head = nn.Linear(40, 200) if layer else None
        if layer:
            self.head.weight = self.embedding.weight

    def forward(self, tokens):
        x = self.down(self.up(self.embedding(tokens).mean(1)).relu())
        return x @ self.embedding.weight.T if self.head is None else self.head(x)


def shared_layer():
    layer = nn.Linear(64, 64)
    return nn.Sequential(nn.Linear(8, 64), nn.ReLU(), layer, nn.ReLU(), layer, nn.ReLU(), nn.Linear(64, 3))


def encoder():
    layer = nn.TransformerEncoderLayer(8, 2, 128, batch_first=True)
    return nn.Sequential(nn.TransformerEncoder(layer, 2), nn.Flatten(), nn.Linear(32, 3))


def language_model(kind):
    transformers = pytest.importorskip("transformers")
    sizes = {"vocab_size": 11, "num_hidden_layers": 1, "num_attention_heads": 2, "max_position_embeddings": 4}
    if kind == "gpt2":
        config = transformers.GPT2Config(n_embd=8, n_inner=256, bos_token_id=0, eos_token_id=0, **sizes)
        return transformers.GPT2LMHeadModel(config)
    config = transformers.BertConfig(hidden_size=8, intermediate_size=256, num_labels=3, **sizes)
    return transformers.BertForSequenceClassification(config)


def frozen():
    model = mlp()
    model[:3].requires_grad_(requires_grad=False)
    return model


def weight_normed():
    model = mlp(32, 128, 32)
    weight_norm(model[0])
    return model


MODELS = {
    "mlp": (mlp, (8,)),
    "normalized mlp": (lambda: mlp(norm=True), (8,)),
    "cnn": (lambda: cnn(conv(32, 32)), (2, 4, 4)),
    "cnn without norm": (lambda: cnn(conv(32, 32, norm=False), norm=False), (2, 4, 4)),
    "resnet": (lambda: cnn(Residual(conv(32, 40), conv(40, 32))), (2, 4, 4)),
    "densenet": (lambda: cnn(Dense(conv(32, 16)), Dense(conv(48, 16)), channels=64), (2, 4, 4)),
    "mobilenet": (lambda: cnn(Residual(conv(32, 96, 1), conv(96, 96, groups=96), conv(96, 32, 1))), (2, 4, 4)),
    "lstm": (Recurrent, None),
    "encoder": (encoder, (4, 8)),
    "bert": (lambda: language_model("bert"), None),
    "gpt2": (lambda: language_model("gpt2"), None),
    "tied layers": (lambda: Tied(layer=True), None),
    "tied by a product": (lambda: Tied(layer=False), None),
    "shared layer": (shared_layer, (8,)),
    "frozen": (frozen, (8,)),
    "weight norm": (weight_normed, (8,)),
    "bfloat16": (lambda: mlp().bfloat16(), (8,)),
    "float16": (lambda: mlp().half(), (8,)),
}
"""A builder, and the shape of a sample; None for tokens."""


class Problem(NamedTuple):
    model: nn.Module
    inputs: object
    targets: torch.Tensor


def problem(kind="mlp"):
    torch.manual_seed(0)
    build, shape = MODELS[kind]
    model, targets = build(), torch.arange(6) % 3
    inputs = torch.randint(11, (6, 4)) if shape is None else torch.randn(6, *shape).to(next(model.parameters()).dtype)
    if kind in {"bert", "gpt2"}:
        return Problem(model, {"input_ids": inputs}, inputs if kind == "gpt2" else targets)
    return Problem(model, inputs, targets)


def call(model, inputs):
    return model(**inputs) if isinstance(inputs, dict) else model(inputs)


def prepared(task, *methods, **options):
    options = {"example": task.inputs, "samples": 100, "steps": STEPS, "seed": 0, "trained": False} | options
    return structlearn.prepare(task.model, *methods, **options)


def train(run, optimizer, task, steps=range(STEPS), model=None):
    """Take the steps with these numbers, each with its own random numbers. Return the training."""
    for step in steps:
        torch.manual_seed(step)
        run.loss(call(model or run.model, task.inputs), task.targets).backward()
        optimizer.step()
        optimizer.zero_grad()
    return run


def count(measure, model, inputs):
    """Return a model's parameters, or the FLOPs of a batch by torch's counter, with kernels that it can count."""
    if measure == "parameters":
        return sum(each.numel() for each in model.parameters())
    was_enabled = torch.backends.mkldnn.enabled  # the arguments of mkldnn.flags differ between versions of torch
    torch.backends.mkldnn.enabled = False
    try:
        with sdpa_kernel(SDPBackend.MATH):
            return plain_flops(model, inputs)
    finally:
        torch.backends.mkldnn.enabled = was_enabled


def plain_flops(model, inputs):
    with FlopCounterMode(display=False) as counter:
        call(model, inputs)
    return counter.get_total_flops()


def fraction(measure, model, task):
    """Return the size of a model as a fraction of the uncut one's."""
    return count(measure, model, task.inputs) / count(measure, task.model, task.inputs)
