"""A user's own model that makes trouble on demand: on one rank, at one forward pass.

TROUBLE="kill 1 20": rank 1 is killed in its 20th training step. Others: raise, sleep, freeze.
The checkpoint that is being written becomes complete first, so that a test knows which one is on the disk.
"""

import inspect
import os
import signal
import time

import torch
from torch import nn


class ProcessSteps(int):
    """A count that trial passes leave alone, and that no checkpoint holds."""


class Troubled(nn.Module):
    """A small network with dropout and batch normalisation, so that a resumed run needs all of its state."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        self.layers = nn.Sequential(
            nn.Flatten(), nn.Linear(inputs, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Dropout(0.3), nn.Linear(32, outputs)
        )
        self.steps = ProcessSteps()

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        if self.training and "TROUBLE" in os.environ:
            self.steps = ProcessSteps(self.steps + 1)
            kind, rank, step = os.environ["TROUBLE"].split()
            names = ("PMI_RANK", "OMPI_COMM_WORLD_RANK", "RANK")
            if next((os.environ[name] for name in names if name in os.environ), "0") == rank:
                self.trouble(kind, int(step))
        return self.layers(images)

    def trouble(self, kind: str, step: int) -> None:
        if self.steps != step:
            return
        if kind != "term":
            wait_for_the_writers()
        if kind == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        elif kind == "term":
            os.kill(os.getpid(), signal.SIGTERM)
        elif kind == "freeze":
            while True:  # whatever wakes it
                os.kill(os.getpid(), signal.SIGSTOP)
        elif kind == "sleep":
            time.sleep(600)
        elif kind == "raise":
            raise ValueError("the model has had enough")


def wait_for_the_writers() -> None:
    """Find the engine among the callers, and wait until its files are on the disk."""
    frame = inspect.currentframe()
    while type(engine := frame.f_locals.get("self")).__name__ != "Engine":
        frame = frame.f_back
    engine.components.checkpoints.close(120.0)
    engine.components.record_file.flush_quietly()


def build(input_shape: tuple[int, ...], outputs: int) -> nn.Module:
    return Troubled(torch.Size(input_shape).numel(), outputs)
