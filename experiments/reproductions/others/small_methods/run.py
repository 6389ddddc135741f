"""Train the networks of this experiment on Fashion-MNIST, in one process, and keep their scores as csv.

python experiments/reproductions/others/small_methods/run.py [averaged] [pruned] [norms] [--seeds N] [--out DIR]
"""

import argparse
import copy
from collections.abc import Iterator
from functools import cache
from itertools import product
from pathlib import Path
from typing import Any

import pandas as pd
import torch
from torch import Tensor, nn

import structlearn
from structlearn import methods as m
from structlearn import models
from structlearn.analysis.experiment import save_measurements
from structlearn.hpc import data
from structlearn.hpc.config.loading import validate_config
from structlearn.models.norms import Norm
from structlearn.training import Training

Row = dict[str, Any]
BATCH = 100
HIDDEN = ("features.1", "features.3")
"""Layers that are pruned, as by Gomez and others: not the output layer."""
DROPOUTS = {
    "none": [],
    "dropout 0.25": [m.dropout(rate=0.25)],
    "targeted 0.5, 0.5": [m.targeted_dropout(share=0.5, rate=0.5, layers=HIDDEN)],
    "targeted 0.9, 0.75": [m.targeted_dropout(share=0.9, rate=0.75, layers=HIDDEN)],
}
SCORES = {
    "magnitude": (m.magnitude, 100),
    "snip": (m.snip, 1000),
    "obd": (m.obd, 1000),
    "obd, 100 samples": (m.obd, 100),
}
"""Methods, and the samples that they see. A run has ten of each class."""
SHARES = (0.5, 0.7, 0.8, 0.9, 0.95, 0.98)
RETRAINED = (0.9, 0.98)


@cache
def samples(part: str) -> tuple[Tensor, Tensor]:
    """Return the standardised images of "train" or "test", and their classes."""
    found = data.load_dataset(validate_config({"data": {"name": "fashion-mnist", "validation": 0.0}}).data, 0)
    own: Any = getattr(found, part)
    return (own.inputs - found.mean) / found.std, own.targets


def network(seed: int, norm: Norm = "none") -> nn.Module:
    """Return LeNet-300-100."""
    torch.manual_seed(seed)
    return models.build("mlp", (1, 28, 28), 10, widths=(300, 100), norm=norm)


def train(run: Training, epochs: int, lr: float, *, decay: bool = True, batch: int = BATCH, size: int = 60_000) -> None:
    """Train by SGD with momentum on the first samples, with a rate that is constant or falls along a cosine."""
    inputs, targets = samples("train")
    optimizer = run.optimizer(torch.optim.SGD, lr=lr, momentum=0.9)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, epochs * (size // batch), 0 if decay else lr)
    run.model.train()
    for _ in range(epochs):
        for index in torch.randperm(size).view(-1, batch):
            run.loss(run.model(inputs[index]), targets[index]).backward()
            optimizer.step()
            optimizer.zero_grad()
            schedule.step()


@torch.no_grad()
def scores(model: nn.Module, part: str = "test") -> Row:
    """Return the loss and the accuracy on a part."""
    inputs, targets = samples(part)
    answers = model.eval()(inputs)
    loss, accuracy = nn.functional.cross_entropy(answers, targets), (answers.argmax(1) == targets).float().mean()
    return {f"{part}_loss": float(loss), f"{part}_accuracy": float(accuracy)}


def first(count: int, batch: int) -> list[tuple[Tensor, Tensor]]:
    """Return the first training samples in batches."""
    return list(zip(*(each[:count].split(batch) for each in samples("train")), strict=True))


def averaged(seed: int, epochs: int = 12) -> Iterator[Row]:
    """Score the last weights of a training, and the mean of its last quarter."""
    for rate in ("constant", "cosine"):
        run = structlearn.prepare(network(seed, "batch"), m.swa(steps=600 * epochs), batches=first(10_000, BATCH))
        train(run, epochs, 0.05, decay=rate == "cosine")
        for weights, model in {"last": run.model, "swa": run.export_model()}.items():
            yield {"rate": rate, "weights": weights, **scores(model), **scores(model, "train")}


def pruned(seed: int) -> Iterator[Row]:
    """Prune trained networks: each by magnitude within layers, and the plain one by each score over both layers."""
    for dropout, methods in DROPOUTS.items():
        run = structlearn.prepare(network(seed), *methods)
        train(run, 4, 0.03)
        dense = run.export_model()
        cases = [("magnitude", "layer"), *((score, "global") for score in SCORES if not methods)]
        for (score, scope), share in product(cases, (0.0, *SHARES)):
            kind, count = SCORES[score]
            chosen = [kind(share=share, scope=scope, layers=HIDDEN, rescale=False)] if share else []
            sparse = structlearn.prepare(copy.deepcopy(dense), *chosen, batches=first(count, count), seed=seed)
            row = {"dropout": dropout, "score": score, "scope": scope, "share": share}
            yield row | {"retrained": False} | scores(sparse.export_model())
            if scope == "global" and share in RETRAINED:
                train(sparse, 1, 0.03)
                yield row | {"retrained": True} | scores(sparse.export_model())


def norms(seed: int) -> Iterator[Row]:
    """Train each normalisation with each batch size on the same samples, with a rate in proportion to the batch."""
    kinds: tuple[Norm, ...] = ("batch", "layer", "none")
    for norm, batch in product(kinds, (2, 8, 100)):
        run = structlearn.prepare(network(seed, norm))
        train(run, 2, 0.05 * batch / BATCH, batch=batch, size=10_000)
        yield {"norm": norm, "batch": batch, **scores(run.export_model())}


def main() -> None:
    parts = {"averaged": averaged, "pruned": pruned, "norms": norms}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", help=f"of {', '.join(parts)}; by default all")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--out", type=Path, default=Path(__file__).parent / "results")
    given = parser.parse_args()
    if unknown := set(given.parts) - parts.keys():
        parser.error(f"there is no part {', '.join(sorted(unknown))}")
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    for name in given.parts or parts:
        rows = [{"seed": seed} | row for seed in range(given.seeds) for row in parts[name](seed)]
        save_measurements({name: pd.DataFrame(rows)}, given.out)


if __name__ == "__main__":
    main()
