"""The samples of the four tasks, from the folder `data`. All seeds have the same splits."""

import gzip
from pathlib import Path

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import avg_pool2d
from torch.utils.data import TensorDataset

DATA = Path("data")
VALID, TEST = 500, 1000


def _generator(seed: int = 0) -> torch.Generator:
    return torch.Generator().manual_seed(seed)


def _split(*tensors: Tensor) -> dict[str, TensorDataset]:
    order = torch.randperm(len(tensors[0]), generator=_generator(1))
    parts = {"valid": order[:VALID], "test": order[VALID : VALID + TEST], "train": order[VALID + TEST :]}
    return {name: TensorDataset(*(tensor[part] for tensor in tensors)) for name, part in parts.items()}


def _windows(text: bytes, length: int) -> Tensor:
    """Return the different pieces of a text, which do not overlap."""
    characters = np.frombuffer(text, np.uint8, count=len(text) - len(text) % length)
    return torch.tensor(np.unique(characters.reshape(-1, length), axis=0)).long()


def _images(name: str) -> Tensor:
    content = gzip.decompress((DATA / name / "train-images-idx3-ubyte.gz").read_bytes())
    return torch.tensor(np.frombuffer(content, np.uint8, offset=16)).view(-1, 1, 28, 28).float()


def questions() -> dict[str, TensorDataset]:
    """Return pieces of TREC's training questions."""
    rows = (DATA / "trec" / "train.tsv").read_text(encoding="utf-8").splitlines()[1:]
    text = "\n".join(row.rpartition("\t")[2] for row in rows)
    return _split(_windows(text.encode("ascii", "replace"), 24))


def vowels() -> dict[str, TensorDataset]:
    """Return pieces of Shakespeare without their vowels, padded with zeros, and the whole pieces."""
    text = _windows((DATA / "shakespeare.txt").read_bytes(), 16)
    is_vowel = torch.isin(text, torch.tensor(list(b"aeiouAEIOU")))
    vowels_last = is_vowel.int().argsort(dim=1, stable=True)
    return _split(text.masked_fill(is_vowel, 0).gather(1, vowels_last), text)


def clothes() -> dict[str, TensorDataset]:
    """Return standardized images of Fashion-MNIST, each with the noise that chooses its visible patches."""
    images = _images("fashion-mnist")
    return _split((images - images.mean()) / images.std(), torch.rand(len(images), 16, generator=_generator()))


def digits() -> dict[str, TensorDataset]:
    """Return the centers of MNIST's images at 6 x 6 pixels, with uniform noise within each grey level."""
    levels = avg_pool2d(_images("mnist")[:, :, 2:-2, 2:-2], 4).round().flatten(1)
    return _split((levels + torch.rand(levels.shape, generator=_generator())) / 256)
