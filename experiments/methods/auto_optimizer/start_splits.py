"""The data of the tasks in `start_tasks.py`. All held-out samples are in the test split, to make it large."""

from functools import cache
from pathlib import Path
from typing import Any, Final

import pandas as pd
import torch
from splits import Splits, permutation, read_trec, select
from torch import Tensor

from experiments._shared import shared_data

USERS: Final = 1000
ITEMS: Final = 500


@cache
def trec_vocabulary(folder: str) -> tuple[Tensor, Tensor]:
    """Return the tokens of MiniLM that occur in TREC, and the questions as indices into them, padded with 0."""
    from transformers import AutoTokenizer

    tokenize: Any = AutoTokenizer.from_pretrained(shared_data.MINILM)
    tokens = tokenize(list(read_trec(folder).question), padding=True, return_tensors="pt")["input_ids"]
    vocabulary, questions = tokens.unique(return_inverse=True)
    return vocabulary, questions


def trec_fine(folder: str) -> Splits:
    """Return TREC's questions and their 50 fine classes. 1,500 random ones of both files are for testing."""
    table = read_trec(folder)
    _, questions = trec_vocabulary(folder)
    classes = torch.tensor(pd.factorize(table.label.astype(str) + ":" + table.fine.astype(str), sort=True)[0])
    test, train = permutation(len(table)).tensor_split([1500])
    return select(questions, classes, train=train, test=test)


def next_character(folder: str) -> Splits:
    """Return four characters of Shakespeare and the next one, from every second position."""
    text = shared_data.shakespeare(Path(folder))
    train, test = text.inputs.flatten().unfold(0, 5, 2), text.test_inputs.flatten().unfold(0, 5, 2)
    return {"train": (train[:, :4], train[:, 4]), "test": (test[:, :4], test[:, 4])}


def ratings() -> Splits:
    """Return pairs of a user and an item, and entries of a matrix of rank 8 and variance 1, with noise of 0.3."""
    generator = torch.Generator().manual_seed(0)
    matrix = torch.randn(USERS, 8, generator=generator) @ torch.randn(8, ITEMS, generator=generator) / 8**0.5
    matrix += 0.3 * torch.randn(matrix.shape, generator=generator)
    pairs = torch.cartesian_prod(torch.arange(USERS), torch.arange(ITEMS))
    train, test, _ = permutation(len(pairs)).tensor_split([100_000, 120_000])
    return select(pairs, matrix.view(-1, 1), train=train, test=test)


@cache
def cifar_pairs(folder: str) -> Splits:
    """Return two CIFAR-10 images side by side, and the class of each pixel: 1,200 pairs to train, and 500 to test."""
    images = shared_data.cifar(Path(folder))
    left, right = permutation(len(images.inputs))[:3400].chunk(2)
    pairs = torch.cat([images.inputs[left], images.inputs[right]], 3)
    classes = images.targets[:, None, None].expand(-1, 32, 32)
    train, test = torch.arange(len(pairs)).tensor_split([1200])
    return select(pairs, torch.cat([classes[left], classes[right]], 2), train=train, test=test)
