"""A user's own model whose steps take longer than a short KillWait."""

import time
from pathlib import Path

import torch
from torch import nn


class Lengthy(nn.Sequential):
    """A linear model that makes the file "stepping" in the working folder as a step begins, and then takes its time."""

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        if self.training and torch.is_grad_enabled():
            Path("stepping").touch()
            time.sleep(10)
        return super().forward(images)


def build(input_shape: tuple[int, ...], outputs: int) -> nn.Module:
    return Lengthy(nn.Flatten(), nn.Linear(torch.Size(input_shape).numel(), outputs))
