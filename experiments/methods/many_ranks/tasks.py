"""Three tiny tasks, whose steps are cheap enough for many ranks to share two cores.

Each model fills 64 of the codecs' blocks of 256 weights, so that padding hardly counts among the bytes sent.
"""

import os
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from experiments._shared.image_tasks import read_split

CONTEXT, CHARACTERS, WIDTH, HEADS = 16, 65, 32, 2
VALIDATION_IMAGES: Final = 5000

Splits = dict[str, tuple[Tensor, Tensor]]
"""Inputs and targets for "train", "valid" and "test"."""


class RankBatchNorm(nn.BatchNorm1d):
    """BatchNorm for the concatenated batches of several ranks. Each is normalized alone, as under all-reduce."""

    ranks = 1

    def forward(self, rows: Tensor) -> Tensor:
        """Normalize (rows, channels). The running statistics are the mean of the ranks'."""
        if self.ranks == 1 or not self.training:
            return functional.batch_norm(
                rows, self.running_mean, self.running_var, self.weight, self.bias, self.training
            )
        mean, variance, weight, bias = (
            tensor.repeat(self.ranks) for tensor in (self.running_mean, self.running_var, self.weight, self.bias)
        )
        side_by_side = rows.unflatten(0, (self.ranks, -1)).transpose(0, 1).flatten(1)
        normalized = functional.batch_norm(side_by_side, mean, variance, weight, bias, training=True)
        self.running_mean.copy_(mean.view(self.ranks, -1).mean(0))
        self.running_var.copy_(variance.view(self.ranks, -1).mean(0))
        return normalized.unflatten(1, (self.ranks, -1)).transpose(0, 1).flatten(0, 1)


class Cnn(nn.Module):
    """Convolutions whose sizes and strides are 4, 2 and 2. On pixels in patch order, each is one matrix product."""

    def __init__(self) -> None:
        super().__init__()
        sizes = [(16 * 3, 24), (4 * 24, 40), (4 * 40, 65)]
        self.convolutions = nn.ModuleList(nn.Linear(inputs, outputs, bias=False) for inputs, outputs in sizes)
        self.norms = nn.ModuleList(RankBatchNorm(outputs) for _, outputs in sizes)
        self.head = nn.Linear(65, 10)

    def forward(self, features: Tensor) -> Tensor:
        """Return the logits of images, (batch, 768)."""
        for convolution, norm in zip(self.convolutions, self.norms, strict=True):
            features = norm(convolution(features.view(-1, convolution.in_features))).relu()
        return self.head(features)


class Transformer(nn.Module):
    """One causal block, without biases."""

    def __init__(self) -> None:
        super().__init__()
        self.characters, self.positions = nn.Embedding(CHARACTERS, WIDTH), nn.Embedding(CONTEXT, WIDTH)
        for table in (self.characters, self.positions):
            nn.init.normal_(table.weight, std=0.1)
        self.norm = nn.LayerNorm(WIDTH, elementwise_affine=False)
        self.qkv, self.projection = nn.Linear(WIDTH, 3 * WIDTH, bias=False), nn.Linear(WIDTH, WIDTH, bias=False)
        self.up, self.down = nn.Linear(WIDTH, 119, bias=False), nn.Linear(119, WIDTH, bias=False)
        self.head = nn.Linear(WIDTH, CHARACTERS, bias=False)

    def forward(self, text: Tensor) -> Tensor:
        """Return the logits of the next characters, (batch x CONTEXT, CHARACTERS)."""
        hidden = (self.characters(text) + self.positions.weight).view(-1, WIDTH)
        qkv = self.qkv(self.norm(hidden)).view(len(text), CONTEXT, 3, HEADS, -1).permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(*qkv, is_causal=True)
        hidden = hidden + self.projection(attended.transpose(1, 2).reshape(-1, WIDTH))
        hidden = hidden + self.down(self.up(self.norm(hidden)).relu())
        return self.head(self.norm(hidden))


def mlp() -> nn.Module:
    return nn.Sequential(nn.Linear(196, 64), nn.ReLU(), nn.Linear(64, 50), nn.ReLU(), nn.Linear(50, 10))


def _image_splits(folder: Path, dataset: str) -> Splits:
    images, classes = read_split(folder, dataset, "train")
    return {
        "train": (images[VALIDATION_IMAGES:], classes[VALIDATION_IMAGES:]),
        "valid": (images[:VALIDATION_IMAGES], classes[:VALIDATION_IMAGES]),
        "test": read_split(folder, dataset, "test"),
    }


def _in_patch_order(images: Tensor) -> Tensor:
    return images.reshape(-1, 3, 2, 2, 4, 2, 2, 4).permute(0, 2, 5, 3, 6, 4, 7, 1).flatten(1)


def cifar(folder: Path) -> Splits:
    """Return CIFAR-10 at 16 pixels, with the mirror image of each training image."""
    splits = _image_splits(folder, "cifar10")
    images, classes = splits["train"]
    splits["train"] = torch.cat([images, images.flip(3)]), classes.repeat(2)
    return {part: (_in_patch_order(images), classes) for part, (images, classes) in splits.items()}


def fashion(folder: Path) -> Splits:
    """Return Fashion-MNIST at 14 pixels."""
    splits = _image_splits(folder, "fashion-mnist")
    return {part: (functional.avg_pool2d(images, 2).flatten(1), classes) for part, (images, classes) in splits.items()}


def shakespeare(folder: Path) -> Splits:
    """Return windows of characters: 90 % of the text for training, and 5 % each for validation and test."""
    _, codes = np.unique(np.fromfile(folder / "shakespeare.txt", np.uint8), return_inverse=True)
    windows = torch.tensor(codes).unfold(0, CONTEXT + 1, CONTEXT)
    train, valid, test = windows.tensor_split([len(windows) * 18 // 20, len(windows) * 19 // 20])
    return {part: (text[:, :-1], text[:, 1:]) for part, text in {"train": train, "valid": valid, "test": test}.items()}


class Task(NamedTuple):
    """A model, its data, its optimizer, and the size of one rank's batch."""

    model: Callable[[], nn.Module]
    read: Callable[[Path], Splits]
    optimizer: str
    batch_size: int


TASKS: Final = {
    "cnn": Task(Cnn, cifar, "sgd", 16),
    "transformer": Task(Transformer, shakespeare, "auto", 4),
    "mlp": Task(mlp, fashion, "adamw", 16),
}


@cache
def load_splits(folder: Path, task: str) -> Splits:
    """Return a task's data. It is prepared once, in files beside the data sets, which all ranks map into memory."""
    prepared = folder / "many-ranks"
    files = {
        part: [prepared / f"{task}-{part}-{kind}.npy" for kind in ("inputs", "targets")]
        for part in ("train", "valid", "test")
    }
    if not all(file.exists() for pair in files.values() for file in pair):
        prepared.mkdir(exist_ok=True)
        unfinished = prepared / f"{os.getpid()}.npy"
        for part, tensors in TASKS[task].read(folder).items():
            for file, tensor in zip(files[part], tensors, strict=True):
                np.save(unfinished, tensor.contiguous().numpy())
                unfinished.replace(file)
    return {
        part: tuple(torch.from_numpy(np.load(file, mmap_mode="c")) for file in pair) for part, pair in files.items()
    }
