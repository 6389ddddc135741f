"""The study's task with 1,000 classes: its data and its model."""

import gzip
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional


def _read_digits(root: Path, split: str) -> tuple[Tensor, Tensor]:
    def read(name: str, header: int) -> Tensor:
        content = gzip.decompress((root / f"{split}-{name}-ubyte.gz").read_bytes())
        return torch.tensor(np.frombuffer(content, np.uint8, offset=header))

    images = read("images-idx3", 16).view(-1, 1, 28, 28)
    return functional.avg_pool2d(images.float(), 2) / 80 - 0.4, read("labels-idx1", 8).long()


def _draw_numbers(images: Tensor, digits: Tensor, count: int) -> tuple[Tensor, Tensor]:
    picks = torch.randint(len(digits), (3, count), generator=torch.Generator().manual_seed(0))
    hundreds, tens, ones = digits[picks]
    return torch.cat(images[picks].unbind(), dim=3), 100 * hundreds + 10 * tens + ones


def numbers(root: str) -> dict[str, tuple[Tensor, Tensor]]:
    """Return the numbers from 000 to 999, each written with three of MNIST's digits at 14 x 14 pixels."""
    images, digits = _read_digits(Path(root), "train")
    return {
        "train": _draw_numbers(images[10_000:], digits[10_000:], 40_960),
        "valid": _draw_numbers(images[:10_000], digits[:10_000], 2000),
        "test": _draw_numbers(*_read_digits(Path(root), "t10k"), 5000),
    }


def reader() -> nn.Module:
    """Return a CNN with BatchNorm for the numbers, which has 71,000 weights."""
    return nn.Sequential(
        nn.Conv2d(1, 8, 3, stride=2, padding=1, bias=False),
        nn.BatchNorm2d(8),
        nn.ReLU(),
        nn.Conv2d(8, 16, 3, stride=2, padding=1, bias=False),
        nn.BatchNorm2d(16),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(16 * 4 * 11, 40, bias=False),
        nn.BatchNorm1d(40),
        nn.ReLU(),
        nn.Linear(40, 1000),
    )
