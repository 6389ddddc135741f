"""Train a small network with each method alone, then with each pair of methods.

    python tests/stress/method_pairs/run.py [--results DIR]

Writes to ``results``: ``alone.csv`` (a row for each method, options and seed) and ``pairs.csv`` (a row for each pair
and seed). What is there is not run again. All runs are in this process, on one thread.
"""

import argparse
import json
import time
from collections.abc import Sequence
from itertools import combinations
from pathlib import Path
from typing import Any, Final, NamedTuple

import torch
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split
from torch import Tensor, nn

import structlearn
from structlearn import methods
from structlearn.analysis.resumable_csv import ResumableCsv
from structlearn.methods.method import Method

HERE = Path(__file__).parent
EPOCHS, BATCH, SEEDS, TRAIN = 24, 32, 3, 1000
NEAR: Final = 0.03
"""A pair is as good as the better of its methods alone if it loses at most this much accuracy."""
NONE: Final = "none"

ALONE, PAIRS = ["method", "options", "seed"], ["one", "other", "seed"]
RESULTS, REASON = ["state", "valid_accuracy", "test_accuracy", "parameters", "seconds"], "reason"
"""Columns of the two files."""

OPTIONS: Final[dict[str, list[dict[str, Any]]]] = {
    NONE: [{}],
    "alrao": [{"clip_units": None}],
    "alrao_adam": [{"clip_units": None, "lr_max": 0.1}],
    "clip": [{}],
    "ema": [{}],
    "maxmin": [{}],
    "dropout": [{}],
    "dropconnect": [{"layers": ["3", "6"]}],  # not the layer that sees the inputs, as for dropout
    "input_noise": [{}],
    "label_noise": [{}],
    "label_smoothing": [{}],
    "weight_noise": [{}],
    "variational": [{"share": 1.0}, {"strength": 1e-4}, {"strength": 1e-5}],
    "shade": [{}],
    "reve": [{}],
    "l2_penalty": [{"share": 1.0}, {"strength": 1e-4}, {"strength": 1e-5}],
    "l1_penalty": [{"share": 1.0}, {"strength": 1e-4}, {"strength": 1e-5}],
    "group_lasso_penalty": [{"share": 1.0}, {"strength": 1e-4}, {"strength": 1e-5}],
    "bn_lasso_penalty": [{"share": 1.0}],
    "scala": [{"init_std": 1}, {"init_std": 1, "scaling": "uniform"}],
    "scalp": [{"init_std": 1, "scaling": "uniform", "strength": strength} for strength in (0.02, 0.01, 0.007, 0.005)],
    "bn_lasso": [{"strength": strength} for strength in (0.05, 0.03, 0.02)],
    "norm": [
        {"penalty": "reversed_group_lasso", "strength": 0.001, "threshold": threshold} for threshold in (0.3, 0.2, 0.1)
    ],
    "shrinknets": [{"strength": strength} for strength in (0.03, 0.01, 0.003)],
}
"""Options of each method. The first whose validation accuracy is within a point of the best is taken, for all runs.

Alrao, ScaLa and ScaLP are as published, and a penalty is first tried at the full strength of its prior. For methods
that prune, the options that remove most are first: 744 steps are few for these.
"""
DEFAULTS: Final[dict[str, dict[str, Any]]] = {name: {} for name in (*OPTIONS, "targeted_dropout", "norm_noise")} | {
    "swa": {"steps": EPOCHS * (TRAIN // BATCH)}
}
"""Every method by its name alone, with only the options that have no default. The last three are in no pair."""


class Samples(NamedTuple):
    """Inputs, and their classes."""

    x: Tensor
    y: Tensor


class Digits(NamedTuple):
    """The three parts of the data set."""

    train: Samples
    valid: Samples
    test: Samples


def digits() -> Digits:
    """Return scikit-learn's digits in a fixed split, with inputs standardised by the training samples."""
    x, y = load_digits(return_X_y=True)
    x, test_x, y, test_y = train_test_split(x, y, test_size=500, stratify=y, random_state=0)
    x, valid_x, y, valid_y = train_test_split(x, y, train_size=TRAIN, stratify=y, random_state=0)
    mean, deviation = x.mean(0), x.std(0)
    deviation[deviation == 0] = 1
    parts = ((x, y), (valid_x, valid_y), (test_x, test_y))
    return Digits(*(Samples(torch.tensor((x - mean) / deviation).float(), torch.tensor(y)) for x, y in parts))


def network() -> nn.Module:
    """Return the network of all runs."""
    return nn.Sequential(
        nn.Linear(64, 128), nn.BatchNorm1d(128), nn.ReLU(),
        nn.Linear(128, 64), nn.BatchNorm1d(64), nn.ReLU(),
        nn.Linear(64, 10),
    )  # fmt: skip


@torch.no_grad()
def accuracy(model: nn.Module, samples: Samples) -> float:
    """Return the accuracy in evaluation mode."""
    return float((model.eval()(samples.x).argmax(-1) == samples.y).double().mean())


def train(chosen: Sequence[Method], data: Digits, seed: int) -> dict[str, Any]:
    """Train a network with some methods, and return a run's results, or the reason why they are refused."""
    torch.manual_seed(seed)
    start, train = time.perf_counter(), data.train
    batches = list(zip(train.x.split(BATCH), train.y.split(BATCH), strict=True))  # for SWA's BatchNorm statistics
    try:
        run = structlearn.prepare(network(), *chosen, example=train.x[:2], batches=batches, samples=TRAIN, seed=seed)
        optimizer = run.optimizer()
    except ValueError as error:
        return {"state": "refused", REASON: str(error)}
    for _ in range(EPOCHS):
        run.model.train()
        for batch in torch.randperm(len(train.x)).split(BATCH)[:-1]:  # without the incomplete one
            run.loss(run.model(train.x[batch]), train.y[batch]).backward()
            optimizer.step()
            optimizer.zero_grad()
        run.end_epoch(accuracy(run.model, data.valid))
    plain = run.export_model()
    return {
        "state": "done",
        "valid_accuracy": f"{accuracy(plain, data.valid):.4f}",
        "test_accuracy": f"{accuracy(plain, data.test):.4f}",
        "parameters": sum(each.numel() for each in plain.parameters()),
        "seconds": f"{time.perf_counter() - start:.1f}",
    }


def made(name: str, options: dict[str, Any]) -> list[Method]:
    """Return a method with its options, in a list; none for plain SGD."""
    return [] if name == NONE else [getattr(methods, name)(**options)]


def mean(rows: Sequence[dict[str, str]], column: str) -> float:
    return sum(float(row[column]) for row in rows) / len(rows)


def choose(alone: ResumableCsv) -> dict[str, list[dict[str, str]]]:
    """Return for each method the runs with its best options, see `OPTIONS`."""
    found = {}
    for name, tried in OPTIONS.items():
        runs = [[row for row in alone if (row["method"], row["options"]) == (name, json.dumps(each))] for each in tried]
        best = max(mean(rows, "valid_accuracy") for rows in runs)
        found[name] = next(rows for rows in runs if mean(rows, "valid_accuracy") >= best - 0.01)
    return found


def run_alone(alone: ResumableCsv, data: Digits) -> None:
    """Train with each method, with its defaults, all of its options, and all seeds."""
    for name, defaults in DEFAULTS.items():
        for options in (defaults, *OPTIONS.get(name, ())):
            for seed in range(SEEDS):
                key = (name, json.dumps(options), seed)
                if not alone.has(*key):
                    row = train(made(name, options), data, seed)
                    alone.append(dict(zip(ALONE, key, strict=True)) | row)
                    print(*key, row["test_accuracy"], flush=True)


def run_pairs(pairs: ResumableCsv, alone: ResumableCsv, data: Digits, every: int) -> None:
    """Train with each pair of methods: with one seed, and with all where that comes near the limit or below it."""
    best = {name: (json.loads(rows[0]["options"]), mean(rows, "test_accuracy")) for name, rows in choose(alone).items()}
    all_pairs = list(combinations([name for name in best if name != NONE], 2))
    for one, other in all_pairs[::every]:
        least = max(best[one][1], best[other][1]) - NEAR + 0.01
        for seed in range(SEEDS):
            if not pairs.has(one, other, seed):
                row = train([*made(one, best[one][0]), *made(other, best[other][0])], data, seed)
                pairs.append({"one": one, "other": other, "seed": seed, **row})
                print(one, other, seed, row.get("test_accuracy", row.get(REASON)), flush=True)
            first = next(row for row in pairs if (row["one"], row["other"], row["seed"]) == (one, other, "0"))
            if first["state"] == "refused" or float(first["test_accuracy"]) >= least:
                break


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--results", type=Path, default=HERE / "results")
    parser.add_argument("--every", type=int, help="train only every so many pairs, with the committed alone.csv")
    arguments = parser.parse_args()
    results = arguments.results
    torch.set_num_threads(1)
    data = digits()
    alone_folder = HERE / "results" if arguments.every else results
    alone = ResumableCsv(alone_folder / "alone.csv", [*ALONE, *RESULTS], ALONE)
    run_alone(alone, data)
    run_pairs(ResumableCsv(results / "pairs.csv", [*PAIRS, *RESULTS, REASON], PAIRS), alone, data, arguments.every or 1)


if __name__ == "__main__":
    main()
