"""The data and the model of both sides: the VGG of `budget_pruning`, on CIFAR-10 at 16 x 16 pixels."""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Final

from experiments._shared import image_tasks

if TYPE_CHECKING:
    from torch import Tensor

TASK: Final = image_tasks.TASKS["vgg"]._replace(train_samples=18_000)
model: Final = image_tasks.vgg


@cache
def samples(folder: str) -> dict[str, tuple[Tensor, Tensor]]:
    """Return the images and classes of each part."""
    return {part: image_tasks.load(TASK, Path(folder), part)[:] for part in ("train", "valid", "test")}
