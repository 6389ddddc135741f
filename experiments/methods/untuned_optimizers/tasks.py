"""The ten tasks, and the loop that trains and tests a model on one."""

from __future__ import annotations

import sys
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

sys.path.append(str(Path(__file__).resolve().parents[3]))

import models
import torch
from torch import Tensor, nn

from experiments._shared import shared_data as data
from experiments.methods.auto_optimizer.networks import pretrained_resnet
from structlearn.models import build

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


class Task(NamedTuple):
    """A model, its data and its budget."""

    title: str
    model: Callable[[], nn.Module]
    data: Callable[[Path], data.Data]
    batch_size: int
    steps: int
    middle_lr: float
    """Where AdamW's grid of rates is centered at first."""
    kind: Literal["classification", "sequence", "regression"] = "classification"


DEVELOPMENT: Final = {
    "mlp": Task("MLP", partial(build, "mlp", (1, 28, 28), 10, widths=(128, 128)), data.fashion, 1024, 600, 1e-2),
    "cnn_bn": Task("CNN with BatchNorm", models.batch_norm_cnn, data.cifar, 64, 500, 1e-2),
    "gpt": Task("GPT", models.gpt, data.shakespeare, 16, 700, 1e-2, "sequence"),
    "table": Task(
        "Tabular regression", partial(build, "mlp", (26,), 1, widths=(128, 128)), data.diamonds, 16, 5000, 3e-3,
        "regression",
    ),
    "minilm": Task("Fine-tuning MiniLM", models.MiniLM, data.wordnet, 16, 150, 3e-4),
}  # fmt: skip
HELD_OUT: Final = {
    "cnn": Task("CNN without BatchNorm", partial(build, "cnn", (3, 32, 32), 10, width=0.5), data.cifar, 32, 800, 1e-3),
    "resnet": Task("ResNet", partial(build, "resnet18", (1, 28, 28), 10, width=0.125), data.fashion, 32, 400, 1e-2),
    "lstm": Task("LSTM", partial(build, "lstm", (64,), 65, dropout=0.0), data.shakespeare, 16, 500, 1e-2, "sequence"),
    "vit": Task("ViT", models.vit, data.fashion, 64, 600, 3e-3),
    "resnet18": Task("Fine-tuning ResNet-18", pretrained_resnet, data.cifar, 32, 150, 3e-3),
}
TASKS: Final = DEVELOPMENT | HELD_OUT


def batches(task: Task, samples: data.Data, seed: int) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield the batches of a run: shuffled passes over the training data, the same for every optimizer."""
    generator, needed = torch.Generator().manual_seed(seed), task.steps * task.batch_size
    passes = [
        torch.randperm(len(samples.inputs), generator=generator) for _ in range(-(-needed // len(samples.inputs)))
    ]
    for indices in torch.cat(passes)[:needed].split(task.batch_size):
        yield samples.inputs[indices], samples.targets[indices]


def task_loss(task: Task, outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the mean squared error of a regression, or else the cross-entropy."""
    if task.kind == "regression":
        return nn.functional.mse_loss(outputs, targets)
    return nn.functional.cross_entropy(outputs.flatten(0, -2), targets.flatten())


@torch.no_grad()
def evaluate(task: Task, model: nn.Module, samples: data.Data) -> tuple[float, float | None]:
    """Return the test loss, and the test accuracy in percent, which a regression does not have."""
    model.eval()
    outputs = torch.cat([model(each) for each in samples.test_inputs.split(100)])
    loss = float(task_loss(task, outputs, samples.test_targets))
    if task.kind == "regression":
        return loss, None
    return loss, 100 * float((outputs.argmax(-1) == samples.test_targets).float().mean())
