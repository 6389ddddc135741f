"""A user's data with named test sets, a model with a counter, and a loss with a parameter and a buffer."""

import torch
from torch import nn
from torch.utils.data import TensorDataset


def load():
    def curve(samples, width, seed):
        inputs = width * torch.randn(samples, 3, generator=torch.Generator().manual_seed(seed))
        return TensorDataset(inputs, inputs.sin())

    tests = {"near": curve(32, 1, 2), "far": curve(32, 2, 3)}
    return {"train": curve(160, 1, 0), "valid": curve(32, 1, 1), "test": tests}


class FadingIn(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, 3))
        self.steps = 0

    def forward(self, inputs):
        self.steps += self.training
        return self.layers(inputs) * self.steps / (self.steps + 10)


class LearnedNoise(nn.Module):
    def __init__(self):
        super().__init__()
        self.log_variance = nn.Parameter(torch.zeros(3))
        self.register_buffer("scale", torch.ones(()))

    def forward(self, outputs, targets):
        if self.training:
            self.scale.lerp_(targets.std(), 0.05)
        errors = ((outputs - targets) / self.scale).square()
        return (errors / self.log_variance.exp() + self.log_variance).mean()
