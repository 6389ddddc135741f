"""Subsets of Fashion-MNIST and CIFAR-10 at half their resolution, for `data.name`. All seeds have the same splits."""

import gzip
from pathlib import Path

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import avg_pool2d

Samples = tuple[Tensor, Tensor]


def fashion_mnist(root: str, n_train: int, n_valid: int, n_test: int = 10_000) -> dict[str, Samples]:
    """Return these numbers of images of 14 x 14 pixels, from the four published files."""

    def read(part: str, count: int) -> Samples:
        with gzip.open(Path(root, f"{part}-images-idx3-ubyte.gz")) as file:
            pixels = np.frombuffer(file.read(16 + count * 28 * 28), np.uint8, offset=16)
        with gzip.open(Path(root, f"{part}-labels-idx1-ubyte.gz")) as file:
            classes = np.frombuffer(file.read(8 + count), np.uint8, offset=8)
        return _halve(pixels.reshape(count, 1, 28, 28), classes)

    return _split(read("train", n_train + n_valid), read("t10k", n_test), n_train)


def cifar10(root: str, n_train: int, n_valid: int, n_test: int = 10_000) -> dict[str, Samples]:
    """Return these numbers of images of 16 x 16 pixels, from the published binary files."""

    def read(names: list[str], count: int) -> Samples:
        files = [np.memmap(Path(root, name), np.uint8, "r").reshape(10_000, -1) for name in names]
        drawn = np.random.default_rng(0).permutation(10_000 * len(files))[:count]
        rows = np.stack([files[index // 10_000][index % 10_000] for index in drawn])
        return _halve(rows[:, 1:].reshape(count, 3, 32, 32), rows[:, 0])

    batches = [f"data_batch_{number}.bin" for number in range(1, 6)]
    return _split(read(batches, n_train + n_valid), read(["test_batch.bin"], n_test), n_train)


def _halve(images: np.ndarray, classes: np.ndarray) -> Samples:
    halves = [avg_pool2d(batch.float(), 2) for batch in torch.tensor(images).split(250)]
    return torch.cat(halves), torch.tensor(classes).long()


def _split(samples: Samples, test: Samples, train: int) -> dict[str, Samples]:
    """Validate on the samples after the first `train`, and standardize each channel."""
    images, classes = samples
    std, mean = torch.std_mean(images[:train], dim=(0, 2, 3), keepdim=True)
    splits = {"train": (images[:train], classes[:train]), "valid": (images[train:], classes[train:]), "test": test}
    return {name: ((inputs - mean) / std, targets) for name, (inputs, targets) in splits.items()}
