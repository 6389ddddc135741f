"""A user's own model whose first step takes longer than a short KillWait."""

import time
from pathlib import Path

import torch
from torch import nn

from structlearn.jobs.sweep.state.attempts import is_cancelled, read_attempts


class Lengthy(nn.Sequential):
    """A linear model whose first step makes the file "stepping", and ends 10 s after a run was cancelled."""

    stepped = False

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        if self.training and torch.is_grad_enabled() and not self.stepped:
            self.stepped, until = True, time.monotonic() + 240
            Path("stepping").touch()
            while time.monotonic() < until and not any(is_cancelled(read_attempts(run)) for run in Path().glob("*/*/")):
                time.sleep(0.2)
            time.sleep(10)
        return super().forward(images)


def build(input_shape: tuple[int, ...], outputs: int) -> nn.Module:
    return Lengthy(nn.Flatten(), nn.Linear(torch.Size(input_shape).numel(), outputs))
