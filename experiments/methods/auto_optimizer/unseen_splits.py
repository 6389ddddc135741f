"""The data of the tasks in `unseen_tasks.py`."""

import re
from collections import Counter
from functools import cache
from pathlib import Path
from typing import Final

import torch
from splits import Splits, shakespeare

from experiments._shared import shared_data

WORDS: Final = 2000


def _as_splits(data: shared_data.Data) -> Splits:
    return {"train": (data.inputs, data.targets), "test": (data.test_inputs, data.test_targets)}


def wordnet(folder: str) -> Splits:
    """Return definitions of nouns as MiniLM's tokens, and their 26 categories. 1,500 are for testing."""
    return _as_splits(shared_data.wordnet(Path(folder)))


def cifar(folder: str) -> Splits:
    """Return 20,000 CIFAR-10 images for training, and 5,000 for testing."""
    return _as_splits(shared_data.cifar(Path(folder)))


def short_shakespeare(folder: str) -> Splits:
    """Return the first 16 characters of each of Shakespeare's windows."""
    return {split: (inputs[:, :16], targets[:, :16]) for split, (inputs, targets) in shakespeare(folder).items()}


@cache
def shakespeare_words(folder: str) -> Splits:
    """Return windows of 16 words and punctuation marks; rare ones are 0. The last tenth is for testing."""
    words = re.findall(r"[a-z']+|\S", Path(folder, "shakespeare.txt").read_text(encoding="utf-8").lower())
    cut = len(words) * 9 // 10
    common = Counter(words[:cut]).most_common(WORDS - 1)
    numbers = {word: number for number, (word, _) in enumerate(common, start=1)}
    text = torch.tensor([numbers.get(word, 0) for word in words])
    train, test = text[:cut].unfold(0, 17, 16), text[cut:].unfold(0, 17, 16)
    return {"train": (train[:, :-1], train[:, 1:]), "test": (test[:, :-1], test[:, 1:])}
