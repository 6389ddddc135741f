"""A user's own model that leaves the cores to others: faults need a run that lasts, not one that is busy."""

import time

import torch
from torch import nn


class Unhurried(nn.Sequential):
    """A perceptron that takes its time for each batch in training."""

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        if self.training:
            time.sleep(0.08)
        return super().forward(images)


def build(input_shape: tuple[int, ...], outputs: int) -> nn.Module:
    return Unhurried(nn.Flatten(), nn.Linear(torch.Size(input_shape).numel(), 32), nn.ReLU(), nn.Linear(32, outputs))
