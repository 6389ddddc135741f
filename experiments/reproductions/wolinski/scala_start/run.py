"""Train plain and scaled networks for a few steps; record their accuracy and how far each layer's weights move.

    python experiments/reproductions/wolinski/scala_start/run.py DATA [--results FOLDER]

DATA holds the data sets that experiments/README.md lists. Finished runs are skipped.
"""

import argparse
import runpy
from pathlib import Path
from typing import Any, Final, NamedTuple

import pandas as pd
import torch
from torch import Tensor, nn
from torch.nn.functional import avg_pool2d, cross_entropy

from structlearn.analysis.experiment import publish_results
from structlearn.analysis.resumable_csv import ResumableCsv
from structlearn.scala import adopt

HERE: Final = Path(__file__).parent
STEPS: Final = {"cnn": 400, "mlp": 1500}
BATCH_SIZE: Final = 64
SEEDS: Final = range(3)
PLAIN_LRS: Final = (0.02, 0.06, 0.2)
"""Rates of the plain network, tried with the first seed."""


class Side(NamedTuple):
    """One way to train."""

    scaling: str
    init_std: float
    optimizer: str
    lr: float


SQRT_LOG: Final = [Side("sqrt_log", std, "sgd", 1.0) for std in (1.0, 0.1)]
SCALED_SIDES: Final = {
    "cnn": [
        *SQRT_LOG,
        *(Side("uniform", std, "sgd", 1.0) for std in (1.0, 0.1)),
        *(Side("sqrt_log", std, "adam", 0.01) for std in (1.0, 0.1)),
    ],
    "mlp": SQRT_LOG,
}


def load_data(network: str, folder: Path) -> list[Tensor]:
    """Return inputs and targets for training, then for testing."""
    readers = runpy.run_path(str(HERE.parents[2] / "_shared" / "shared_data.py"))
    if network == "mlp":
        return list(readers["fashion"](folder))
    return [
        avg_pool2d(each, 2).contiguous(memory_format=torch.channels_last) if each.dim() > 1 else each
        for each in readers["cifar"](folder)
    ]


def build_network(network: str) -> nn.Module:
    """Return a plain network with He initialization, and a BatchNorm after each hidden layer."""
    layers: list[nn.Module] = [nn.Flatten()] if network == "mlp" else []
    inputs, widths = (784, (100, 100)) if network == "mlp" else (3, (16, 32, 32, 64, 64))
    for index, width in enumerate(widths):
        if network == "mlp":
            layers += [layer := nn.Linear(inputs, width, bias=False), nn.BatchNorm1d(width), nn.ReLU()]
        else:
            layers += [layer := nn.Conv2d(inputs, width, 3, padding=1, bias=False), nn.BatchNorm2d(width), nn.ReLU()]
            layers += [nn.MaxPool2d(2)] if index in {0, 2} else []
        nn.init.kaiming_normal_(layer.weight)
        inputs = width
    layers += [nn.AdaptiveAvgPool2d(1), nn.Flatten()] if network == "cnn" else []
    return nn.Sequential(*layers, nn.Linear(inputs, 10))


def train(network: str, side: Side, seed: int, data: list[Tensor]) -> dict[str, Any]:
    """Return the test accuracy in percent, and |w - w0| / |w0| of the first and the last hidden layer."""
    inputs, targets, test_inputs, test_targets = data
    torch.manual_seed(seed)
    batches = torch.randint(len(inputs), (STEPS[network], BATCH_SIZE))
    model = build_network(network)
    if side.scaling != "none":
        adopt(model, scaling=side.scaling, init_std=side.init_std)
    model.to(memory_format=torch.channels_last)
    hidden = [each for each in model.parameters() if each.dim() > 1][:-1]
    starts = [each.detach().clone() for each in hidden]
    optimizer = (
        torch.optim.Adam(model.parameters(), side.lr)
        if side.optimizer == "adam"
        else torch.optim.SGD(model.parameters(), side.lr, momentum=0.9 if side.scaling == "none" else 0)
    )
    schedule = torch.optim.lr_scheduler.MultiStepLR(optimizer, [len(batches) * 4 // 5])
    for batch in batches:
        optimizer.zero_grad()
        cross_entropy(model(inputs[batch]), targets[batch]).backward()
        optimizer.step()
        schedule.step()
    model.eval()
    with torch.no_grad():
        predictions = torch.cat([model(each).argmax(1) for each in test_inputs.split(250)])
        moved = [float((now - start).norm() / start.norm()) for now, start in zip(hidden, starts, strict=True)]
    accuracy = 100 * float((predictions == test_targets).double().mean())
    return {"accuracy": round(accuracy, 2), "first": round(moved[0], 4), "last": round(moved[-1], 4)}


def run_missing(network: str, folder: Path, runs: ResumableCsv) -> None:
    """Tune the plain network, then train its best rate and the scaled sides with all seeds."""
    data: list[Tensor] = []

    def run(side: Side, seed: int) -> None:
        if not runs.has(network, *side, seed):
            data[:] = data or load_data(network, folder)
            runs.append({"network": network, **side._asdict(), "seed": seed, **train(network, side, seed, data)})

    for lr in PLAIN_LRS:
        run(Side("none", 1.0, "sgd", lr), SEEDS[0])
    tried = [row for row in runs if (row["network"], row["scaling"], row["seed"]) == (network, "none", str(SEEDS[0]))]
    best = float(max(tried, key=lambda row: float(row["accuracy"]))["lr"])
    for side in (Side("none", 1.0, "sgd", best), *SCALED_SIDES[network]):
        for seed in SEEDS:
            run(side, seed)


def main() -> None:
    """Make the missing runs, and write the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path)
    parser.add_argument("--results", type=Path, default=HERE / "results")
    arguments = parser.parse_args()
    setting, file = ["network", *Side._fields], arguments.results / "runs.csv"
    runs = ResumableCsv(file, [*setting, "seed", "accuracy", "first", "last"], [*setting, "seed"])
    for network in STEPS:
        run_missing(network, arguments.data, runs)
    table = pd.read_csv(file).groupby(setting, sort=False).agg(
        seeds=("seed", "size"), accuracy=("accuracy", "mean"), std=("accuracy", "std"), first=("first", "mean"),
        last=("last", "mean"),
    )  # fmt: skip
    table = table.round(2).reset_index().rename(columns={"init_std": "initial size"})  # NAME_std is read as a spread
    publish_results({"table": table}, {}, arguments.results)


if __name__ == "__main__":
    main()
