"""Small tasks at the far end of each axis on which a default may depend."""

import gzip
from functools import cache
from pathlib import Path

import numpy as np
import torch
from PIL import Image

FASHION = Path("/usr/share/datasets/fashion-mnist")
SIZES = {"train": 12_800, "valid": 500, "test": 2000}


@cache
def clusters(classes, spread):
    """Gaussian clusters in 32 dimensions, whose means have the deviation `spread`."""
    generator = torch.Generator().manual_seed(0)
    means = spread * torch.randn(classes, 32, generator=generator)
    labels = {split: torch.arange(count) % classes for split, count in SIZES.items()}
    return {split: (means[y] + torch.randn(len(y), 32, generator=generator), y) for split, y in labels.items()}


@cache
def regression():
    """The 1,000 outputs of a random network with 24 hidden units, plus noise."""
    generator = torch.Generator().manual_seed(0)
    first, second = torch.randn(16, 24, generator=generator) / 4, torch.randn(24, 1000, generator=generator) / 3
    inputs = {split: torch.randn(count, 16, generator=generator) for split, count in SIZES.items()}
    return {
        split: (x, (x @ first).relu() @ second + 0.3 * torch.randn(len(x), 1000, generator=generator))
        for split, x in inputs.items()
    }


@cache
def tokens():
    """Sequences over 30,000 tokens with Zipf's frequencies. Each token has a successor that mostly follows it."""
    generator = torch.Generator().manual_seed(0)
    frequencies = torch.arange(1, 30_001) ** -1.2

    def draw(count):
        return torch.multinomial(frequencies, count, replacement=True, generator=generator)

    successors, splits = draw(30_000), {}
    for split, count in {"train": 2400, "valid": 50, "test": 200}.items():
        columns = [draw(count)]
        for _ in range(8):
            follows = torch.rand(count, generator=generator) < 0.6
            columns.append(torch.where(follows, successors[columns[-1]], draw(count)))
        text = torch.stack(columns, 1)
        text[0, 1] = 29_999  # the highest id gives the size of the vocabulary
        splits[split] = text[:, :-1], text[:, 1:]
    return splits


def _fashion(count):
    images, labels = (
        np.frombuffer(gzip.decompress((FASHION / name).read_bytes()), np.uint8, offset=header)
        for name, header in (("train-images-idx3-ubyte.gz", 16), ("train-labels-idx1-ubyte.gz", 8))
    )
    return images.reshape(-1, 28, 28)[:count], labels[:count]


def write_images(folder):
    """Write 6,000 images of Fashion-MNIST as PNG files, unless they are there. Only files take all augmentations."""
    for number, (pixels, label) in enumerate(zip(*_fashion(6000), strict=True)):
        path = folder / str(label) / f"{number}.png"
        if not path.exists():
            path.parent.mkdir(parents=True, exist_ok=True)
            Image.fromarray(pixels).save(path)
