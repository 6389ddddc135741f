"""The data of study.yaml."""

from pathlib import Path

import torch
from image_tasks import read_split
from torch import Tensor


def load(root: str) -> dict[str, tuple[Tensor, Tensor]]:
    """Return the same splits for every seed. Each training image is also there as its mirror image."""
    torch.set_flush_denormal(True)  # denormal numbers are slow on a CPU
    images, classes = read_split(Path(root), "imagenette", "train")
    test = read_split(Path(root), "imagenette", "test")
    return {
        "train": (torch.cat([images[:2000], images[:2000].flip(3)]), classes[:2000].repeat(2)),
        "valid": (images[2000:3000], classes[2000:3000]),
        "test": (test.images[:2000], test.classes[:2000]),
    }
