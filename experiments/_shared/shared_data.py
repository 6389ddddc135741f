"""Data sets that several experiments use, as tensors in memory. ../README.md says where to get the files."""

import gzip
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
import torch
from PIL import Image
from torch import Tensor

MINILM: Final = "sentence-transformers/all-MiniLM-L6-v2"
CONTEXT: Final = 64
"""Characters in one sample of text."""


class Data(NamedTuple):
    """Inputs and targets for training and for testing."""

    inputs: Tensor
    targets: Tensor
    test_inputs: Tensor
    test_targets: Tensor


def _shuffled_split(inputs: Tensor, targets: Tensor, test: int) -> Data:
    order = torch.randperm(len(inputs), generator=torch.Generator().manual_seed(0))
    return Data(inputs[order[test:]], targets[order[test:]], inputs[order[:test]], targets[order[:test]])


def _standardized_images(images: Tensor) -> Tensor:
    return (images.float() / 255 - 0.45) / 0.25


@cache
def fashion(folder: Path) -> Data:
    """Return Fashion-MNIST with its published split."""
    tensors = []
    for split in ("train", "t10k"):
        for name, header in (("images-idx3", 16), ("labels-idx1", 8)):
            content = gzip.decompress((folder / "fashion-mnist" / f"{split}-{name}-ubyte.gz").read_bytes())
            values = torch.tensor(np.frombuffer(content, np.uint8, offset=header))
            tensors.append(_standardized_images(values.view(-1, 1, 28, 28)) if header == 16 else values.long())
    return Data(*tensors)


@cache
def cifar(folder: Path) -> Data:
    """Return 2,000 training and 500 test images of each class of CIFAR-10."""
    tensors = []
    for split, count in (("train", 2000), ("test", 500)):
        classes = sorted((folder / "cifar10" / split).iterdir())
        files = [file for each in classes for file in sorted(each.iterdir())[:count]]
        images = torch.tensor(np.stack([np.asarray(Image.open(file).convert("RGB")) for file in files]))
        tensors += [
            _standardized_images(images.permute(0, 3, 1, 2).contiguous()),
            torch.arange(10).repeat_interleave(count),
        ]
    return Data(*tensors)


@cache
def shakespeare(folder: Path) -> Data:
    """Return windows of characters, and the next character at each position. The last 5 % are for testing."""
    _, codes = np.unique(np.frombuffer((folder / "shakespeare.txt").read_bytes(), np.uint8), return_inverse=True)
    windows = torch.tensor(codes).unfold(0, CONTEXT + 1, CONTEXT)
    train, test = windows.tensor_split([len(windows) * 19 // 20])
    return Data(train[:, :-1], train[:, 1:], test[:, :-1], test[:, 1:])


@cache
def wordnet(folder: Path) -> Data:
    """Return the first 16 tokens of WordNet's definitions of nouns, and which of 26 categories each noun is in."""
    from transformers import AutoTokenizer

    lines = [line for line in (folder / "wordnet" / "data.noun").read_text().splitlines() if not line.startswith(" ")]
    definitions = [line.partition("| ")[2].partition(";")[0] for line in lines[::4]]
    categories = torch.tensor([int(line.split()[1]) - 3 for line in lines[::4]])
    tokenize = AutoTokenizer.from_pretrained(MINILM)
    tokens = tokenize(definitions, max_length=16, truncation=True, padding="max_length", return_tensors="pt")
    return _shuffled_split(tokens["input_ids"], categories, test=1500)
