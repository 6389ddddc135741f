"""The data of each task, as `data.name` takes it. The splits are the same for every seed."""

import csv
import re
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import torch
from PIL import Image
from sklearn.datasets import load_sample_image
from sklearn.preprocessing import QuantileTransformer
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence

from experiments._shared import shared_data

Splits = dict[str, tuple[Tensor, Tensor]]


def permutation(count: int) -> Tensor:
    return torch.randperm(count, generator=torch.Generator().manual_seed(0))


def select(inputs: Tensor, targets: Tensor, **rows: Tensor) -> Splits:
    return {split: (inputs[indices], targets[indices]) for split, indices in rows.items()}


def _quantile_normalized(numbers: pd.DataFrame, train: Tensor) -> Tensor:
    """Map each column to a normal distribution by the training rows. A little noise separates equal values."""
    values = numbers.fillna(numbers.iloc[train.numpy()].median()).to_numpy(float)
    noise = np.random.default_rng(0).normal(0, 1e-5, (len(train), values.shape[1]))
    transformer = QuantileTransformer(n_quantiles=len(train) // 30, output_distribution="normal", subsample=10**9)
    return torch.tensor(transformer.fit(values[train.numpy()] + noise).transform(values)).float()


def shakespeare(folder: str) -> Splits:
    """Return 24,000 windows that the run's seed draws from 90 % of the text, and every fourth window of the rest."""
    _, codes = np.unique(np.frombuffer(Path(folder, "shakespeare.txt").read_bytes(), np.uint8), return_inverse=True)
    text, held_out = torch.tensor(codes).tensor_split([len(codes) * 9 // 10])
    windows = text.unfold(0, shared_data.CONTEXT + 1, 1)
    train = windows[torch.randint(len(windows), (24_000,))]
    test = held_out.unfold(0, shared_data.CONTEXT + 1, 4 * shared_data.CONTEXT)
    return {"train": (train[:, :-1], train[:, 1:]), "test": (test[:, :-1], test[:, 1:])}


def cora(folder: str) -> Splits:
    """Return the numbers of nodes and their classes. The model holds the graph."""
    with np.load(Path(folder, "cora", "cora.npz")) as graph:
        classes, train, valid, test = (torch.tensor(graph[key]).long() for key in ("y", "train", "val", "test"))
    return select(torch.arange(len(classes))[:, None], classes, train=train, valid=valid, test=test)


def etth1(folder: str) -> Splits:
    """Return 336 hours of seven standardized series, and their next 96 hours."""
    series = torch.tensor(pd.read_csv(Path(folder, "etth1", "ETTh1.csv")).drop(columns="date").to_numpy()).float()
    series = (series - series[:8640].mean(0)) / series[:8640].std(0, correction=0)
    splits = {}
    for split, first_target, end in (("train", 336, 8640), ("valid", 8640, 11_520), ("test", 11_520, 14_400)):
        windows = series[first_target - 336 : end].unfold(0, 336 + 96, 1)
        splits[split] = (windows[..., :336].contiguous(), windows[..., 336:].contiguous())
    return splits


def california(folder: str) -> Splits:
    """Return scikit-learn's eight features of each district, and its house value in $100,000."""
    table = pd.read_csv(Path(folder, "california", "housing.csv"))
    features = table[["median_income", "housing_median_age", "population", "latitude", "longitude"]].assign(
        rooms=table.total_rooms / table.households,
        bedrooms=table.total_bedrooms / table.households,
        people=table.population / table.households,
    )
    values = torch.tensor(table.median_house_value.to_numpy() / 100_000).float()[:, None]
    train, valid, test = permutation(len(table)).tensor_split([13_209, 16_512])
    return select(_quantile_normalized(features, train), values, train=train, valid=valid, test=test)


def adult(folder: str) -> Splits:
    """Return the normalized numbers and one-hot categories of each person, and the class of their income."""
    known, held_out = (pd.read_csv(Path(folder, "adult", name)) for name in ("train.csv", "test.csv"))
    table = pd.concat([known, held_out], ignore_index=True)
    classes = torch.tensor(pd.factorize(table.pop("income"), sort=True)[0])
    train, valid = permutation(len(known)).tensor_split([len(known) * 4 // 5])
    categories = torch.tensor(pd.get_dummies(table.select_dtypes(exclude="number")).to_numpy(np.float32))
    inputs = torch.cat([_quantile_normalized(table.select_dtypes("number"), train), categories], 1)
    return select(inputs, classes, train=train, valid=valid, test=torch.arange(len(known), len(table)))


def cifar(folder: str, sizes: list[int]) -> Splits:
    """Return so many CIFAR-10 images for training, validation and testing."""
    images = shared_data.cifar(Path(folder))
    order = permutation(len(images.inputs))
    splits = select(images.inputs, images.targets, train=order[: sizes[0]], valid=order[-sizes[1] :])
    test = permutation(len(images.test_inputs))[: sizes[2]]
    return splits | select(images.test_inputs, images.test_targets, test=test)


@cache
def fashion(folder: str) -> Splits:
    """Return Fashion-MNIST as rows of pixels from 0 to 1, with 2,000 images each for validation and testing."""
    images = shared_data.fashion(Path(folder))
    pixels = torch.cat([images.inputs, images.test_inputs]).flatten(1)
    pixels = (pixels - pixels.min()) / (pixels.max() - pixels.min())
    train, valid, test = torch.arange(62_000).tensor_split([58_000, 60_000])
    return select(pixels, torch.cat([images.targets, images.test_targets]), train=train, valid=valid, test=test)


@cache
def imagenette(folder: str) -> Splits:
    """Return photographs of 64 x 64 pixels, standardized by channel: 640 to train, 200 to validate, 600 to test."""
    paths = []
    for split, count in (("train", 840), ("val", 600)):
        available = sorted(Path(folder, "imagenette", split).glob("*/*.JPEG"))
        paths += [available[index] for index in permutation(len(available))[:count]]
    pixels = np.stack([np.asarray(Image.open(path).convert("RGB").resize((64, 64))) for path in paths])
    images = torch.tensor((pixels - pixels.mean((0, 1, 2))) / pixels.std((0, 1, 2))).float().permute(0, 3, 1, 2)
    _, classes = np.unique([path.parent.name for path in paths], return_inverse=True)
    train, valid, test = torch.arange(len(paths)).tensor_split([640, 840])
    return select(images.contiguous(), torch.tensor(classes), train=train, valid=valid, test=test)


def noisy_function() -> Splits:
    """Return a smooth function of eight inputs, with noise that depends on the first.

    The values are small, so a new model, which predicts a variance near 1, has a loss near 0.
    """
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(30_000, 8, generator=generator)
    means = 0.1 * torch.sin(inputs @ (0.5 * torch.randn(8, 8, generator=generator))).sum(1, keepdim=True)
    deviations = 0.01 + 0.04 * torch.sigmoid(2 * inputs[:, :1])
    values = means + deviations * torch.randn(len(inputs), 1, generator=generator)
    train, valid, test = torch.arange(len(inputs)).tensor_split([20_000, 25_000])
    return select(inputs, values, train=train, valid=valid, test=test)


def photograph() -> Splits:
    """Return the coordinates and colors of 48 x 48 pixels, all from -1 to 1. The fit is tested on the same pixels."""
    image = Image.fromarray(load_sample_image("china.jpg")).resize((48, 48))
    colors = torch.tensor(np.asarray(image)).view(-1, 3) / 127.5 - 1
    axis = torch.linspace(-1, 1, 48)
    pixels = (torch.cartesian_prod(axis, axis), colors)
    return {"train": pixels, "test": pixels}


def read_trec(folder: str) -> pd.DataFrame:
    files = [Path(folder, "trec", name) for name in ("train.tsv", "test.tsv")]
    return pd.concat([pd.read_csv(file, sep="\t", quoting=csv.QUOTE_NONE) for file in files])


def _split_trec(table: pd.DataFrame, tokens: Tensor, held_out: int) -> Splits:
    valid, train = permutation(5452).tensor_split([held_out])
    classes = torch.tensor(pd.factorize(table.label, sort=True)[0])
    return select(tokens, classes, train=train, valid=valid, test=torch.arange(5452, len(table)))


@cache
def trec_words(folder: str) -> Splits:
    """Return TREC's questions as numbers of lower-case words, padded with 0, and their six classes."""
    table = read_trec(folder)
    questions = [re.findall(r"[a-z0-9'`]+|[(),!?]", question.lower()) for question in table.question]
    numbers = {word: number for number, word in enumerate(sorted(set().union(*questions)), start=1)}
    tokens = [torch.tensor([numbers[word] for word in question]) for question in questions]
    return _split_trec(table, pad_sequence(tokens, batch_first=True), held_out=545)


@cache
def trec_tokens(folder: str) -> Splits:
    """Return TREC's questions as MiniLM's tokens, padded with 0, and their six classes."""
    from transformers import AutoTokenizer

    table = read_trec(folder)
    tokenize: Any = AutoTokenizer.from_pretrained(shared_data.MINILM)
    tokens = tokenize(list(table.question), padding=True, return_tensors="pt")["input_ids"]
    return _split_trec(table, tokens, held_out=300)
