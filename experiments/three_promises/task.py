"""The data and the model of both sides: the VGG of `budget_pruning`, on CIFAR-10 at 16 x 16 pixels."""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Final

from budget_pruning import tasks

if TYPE_CHECKING:
    from torch import Tensor

TASK: Final = tasks.TASKS["vgg"]._replace(train_samples=18_000)
model: Final = tasks.vgg


@cache
def samples(folder: str) -> dict[str, tuple[Tensor, Tensor]]:
    """Return the images and classes of each part."""
    return {part: tasks.load(TASK, Path(folder), part)[:] for part in ("train", "valid", "test")}
