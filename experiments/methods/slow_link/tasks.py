"""The two tasks. structlearn's runs name `samples` and `model` in their configuration; the other sides call them."""

from functools import cache
from pathlib import Path
from typing import Final

import torch
from plan import TASKS
from torch import Tensor, nn

from experiments._shared import image_tasks
from structlearn.models import build

CONTEXT: Final = 32
CHARACTERS: Final = 65
TRAIN_IMAGES: Final = 19_000


def _windows(folder: Path) -> tuple[Tensor, Tensor]:
    """Return the text in windows, and the same a character later. Those of its last 5 % come last, shuffled."""
    text = torch.frombuffer(bytearray((folder / "shakespeare.txt").read_bytes()), dtype=torch.uint8)
    tokens = text.unique(return_inverse=True)[1].unfold(0, CONTEXT + 1, CONTEXT)
    train, held_out = tokens.tensor_split([len(tokens) * 19 // 20])
    chosen = torch.randperm(len(held_out), generator=torch.Generator().manual_seed(0))[: TASKS["gpt"].valid_samples]
    tokens = torch.cat([train, held_out[chosen]])
    return tokens[:, :-1], tokens[:, 1:]


@cache
def samples(kind: str, folder: str) -> dict[str, tuple[Tensor, Tensor]]:
    """Return the inputs and targets of each part. A run needs a test part; nothing is reported of it."""
    count = TASKS[kind].valid_samples
    if kind == "gpt":
        inputs, targets = _windows(Path(folder))
    else:
        task = image_tasks.TASKS["vgg"]._replace(train_samples=TRAIN_IMAGES + count)
        inputs, targets = image_tasks.load(task, Path(folder), "train")
    parts = {"train": slice(-count), "valid": slice(-count, None), "test": slice(-16, None)}
    return {name: (inputs[rows].contiguous(), targets[rows].contiguous()) for name, rows in parts.items()}


def model(kind: str, seed: int) -> nn.Module:
    """Return the built-in model of a task, with the initial weights of a seed."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        return build("gpt", (CONTEXT,), CHARACTERS, layers=2) if kind == "gpt" else build("cnn", (3, 16, 16), 10)


def loss_of(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the mean cross entropy."""
    return torch.nn.functional.cross_entropy(outputs.flatten(0, -2), targets.flatten())
