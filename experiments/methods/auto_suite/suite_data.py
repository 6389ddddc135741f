"""The samples of the tasks, from the folder `data`."""

import re
from collections import Counter
from functools import cache
from pathlib import Path
from typing import Any, Final

import numpy as np
import pandas as pd
import torch
from suite_loops import Samples, split
from torch import Tensor

from experiments._shared import shared_data

DATA: Final = Path("data")
CONTEXT: Final = 32
WORDS: Final = 2000


@cache
def clothes(train: int = 20_000, *, flat: bool = False) -> list[Samples]:
    """Return images of Fashion-MNIST."""
    data = shared_data.fashion(DATA)
    return split(data.inputs.flatten(1) if flat else data.inputs, data.targets, train, 2000)


def _windows(tokens: Tensor, test: int) -> list[Samples]:
    windows = tokens.unfold(0, CONTEXT + 1, CONTEXT)
    return split(windows[:, :-1], windows[:, 1:], len(windows) - test, test)


@cache
def characters() -> list[Samples]:
    """Return windows of Shakespeare's characters."""
    _, codes = np.unique(np.fromfile(DATA / "shakespeare.txt", np.uint8), return_inverse=True)
    return _windows(torch.tensor(codes), test=400)


@cache
def words() -> list[Samples]:
    """Return windows of Shakespeare's commonest words. All others are 0."""
    text = re.findall(r"[a-z']+|\S|\n", (DATA / "shakespeare.txt").read_text(encoding="utf-8").lower())
    numbers = {word: number for number, (word, _) in enumerate(Counter(text).most_common(WORDS - 1), start=1)}
    return _windows(torch.tensor([numbers.get(word, 0) for word in text]), test=200)


def standardized(columns: Any) -> Tensor:
    """Return an array's columns with the mean 0 and the deviation 1."""
    values = torch.tensor(columns, dtype=torch.float32)
    return (values - values.mean(0)) / values.std(0)


@cache
def houses() -> Samples:
    """Return the eight numbers of each district of California, and its price."""
    table = pd.read_csv(DATA / "california" / "housing.csv").dropna().select_dtypes("number")
    prices = table.pop("median_house_value").to_frame()
    return standardized(table.to_numpy()), standardized(prices.to_numpy())


@cache
def texts(file: str, text: str, label: str) -> list[Samples]:
    """Return the first 16 tokens of a table's texts, and their classes."""
    from transformers import AutoTokenizer

    table = pd.read_csv(DATA / file, sep="\t", quoting=3).head(6000)
    tokenize: Any = AutoTokenizer.from_pretrained(shared_data.MINILM)
    tokens = tokenize(list(table[text]), max_length=16, truncation=True, padding="max_length", return_tensors="pt")
    return split(tokens["input_ids"], torch.tensor(pd.factorize(table[label])[0]), 4000, 400)


@cache
def cora() -> tuple[Tensor, Tensor, Tensor]:
    """Return the normalized words and links of Cora's papers, as sparse matrices, and their classes."""
    arrays = np.load(DATA / "cora" / "cora.npz")
    counts, classes = torch.tensor(arrays["x"]).float(), torch.tensor(arrays["y"]).long()
    links = torch.eye(len(classes))
    links[tuple(torch.tensor(arrays["edges"]).long())] = 1
    root = links.sum(1).rsqrt()
    return (counts / counts.sum(1, keepdim=True)).to_sparse(), (root[:, None] * links * root).to_sparse(), classes
