"""The workloads of the exchange benchmarks: models, their batches, and a plain training step."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.nn.functional import cross_entropy

from structlearn import models
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.exchange import Exchange, PauseSchedule, build_exchange

INPUTS, CLASSES = 1024, 10
WIDTHS = {1: 650, 10: 2700, 20: 3990}
"""Widths of the MLP's hidden layers, by millions of parameters."""
IMAGE = (3, 32, 32)
VOCABULARY, CONTEXT = 4096, 128
STORED_BATCHES = 32


@dataclass(frozen=True)
class Workload:
    """A model, and the batches of one rank."""

    description: str
    build_model: Callable[[], nn.Module]
    batch_shape: tuple[int, ...]
    reads_tokens: bool = False


def mlp_workload(millions: int, batch: int) -> Workload:
    """Return an MLP with two hidden layers, and 1, 10 or 20 million parameters."""
    width = WIDTHS[millions]

    def build_model() -> nn.Module:
        return nn.Sequential(
            nn.Linear(INPUTS, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU(), nn.Linear(width, CLASSES)
        )

    return Workload(f"an MLP with batches of {batch}", build_model, (batch, INPUTS))


WORKLOADS = {
    "mlp": mlp_workload(10, 64),
    "cnn": Workload(
        "`resnet18` at a quarter of its width, with batches of 16 images of 32 x 32 pixels",
        partial(models.build, "resnet18", IMAGE, CLASSES, width=0.25),
        (16, *IMAGE),
    ),
    "llama": Workload(
        f"a `llama` of 4 layers and width 128, with batches of 4 x {CONTEXT} tokens",
        partial(models.build, "llama", (CONTEXT,), VOCABULARY, embedding=128, layers=4),
        (4, CONTEXT),
        reads_tokens=True,
    ),
    "small_mlp": mlp_workload(1, 64),
}


class Trainer:
    """A model and its optimizer, fused SGD with momentum. All ranks start with the same weights.

    Every step draws new targets. A model would learn fixed ones, and its gradients would then shrink to denormal
    numbers, which slow a CPU.
    """

    def __init__(self, workload: Workload, rank: int) -> None:
        torch.manual_seed(0)
        self.model = workload.build_model()
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1e-4, momentum=0.9, fused=True)
        self._generator = torch.Generator().manual_seed(rank)
        shape = (STORED_BATCHES, *workload.batch_shape)
        if workload.reads_tokens:
            self._batches = torch.randint(VOCABULARY, shape, generator=self._generator)
        else:
            self._batches = torch.randn(shape, generator=self._generator)
        self.step = 0

    def build_exchange(self, section: dict[str, Any], comm: Communicator, steps_per_epoch: int = 10**9) -> Exchange:
        """Build the exchange that a run with this section ``exchange`` gets."""
        pauses = PauseSchedule(steps_per_epoch, None, comm.size)
        return build_exchange(resolve_config({"exchange": section}), comm, self.model, self.optimizer, pauses)

    def backward(self) -> None:
        """Compute the gradients of the next batch."""
        logits = self.model(self._batches[self.step % STORED_BATCHES]).flatten(0, -2)
        targets = torch.randint(logits.shape[1], (len(logits),), generator=self._generator)
        cross_entropy(logits, targets).backward()

    def update(self) -> None:
        """Apply the gradients."""
        self.optimizer.step()
        self.optimizer.zero_grad(set_to_none=True)
        self.step += 1
