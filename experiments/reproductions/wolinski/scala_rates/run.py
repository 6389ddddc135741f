"""Train networks of many widths, with a scaling at one rate and without at each of a grid (Wolinski 2020, figure 3.3).

    python experiments/reproductions/wolinski/scala_rates/run.py [FILE.yaml] [--seeds N]

Each finished run appends a row to ``results/runs.csv``; runs that already have a row are skipped. Runs are ordered by
seed, so an interruption leaves complete seeds. Everything runs in this process, on one thread.
"""

import math
import time
from pathlib import Path
from typing import Any, NamedTuple

import torch
from pydantic import TypeAdapter
from torch import nn
from torch.nn.functional import cross_entropy

from structlearn import models
from structlearn.analysis.experiment import make_run_parser
from structlearn.analysis.resumable_csv import ResumableCsv
from structlearn.hpc import data
from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.sections.data import DataConfig
from structlearn.hpc.data import DataSet, InMemoryLoader
from structlearn.scala import adopt, unscaled
from structlearn.torch_utils.seeding import seed_for

HERE = Path(__file__).parent


class Side(NamedTuple):
    """Choices of a run, as in the columns of these names."""

    seed: str
    activation: str
    units: str
    scaling: str
    """"none" without."""
    rate: str


COLUMNS = [*Side._fields, "state", "epochs", "best_epoch", "valid_accuracy", "train_loss", "valid_accuracies"]


def sides(plan: dict[str, Any], seed: int) -> list[Side]:
    """All runs of a seed."""
    found = []
    for activation in plan["activations"]:
        for units in plan["units"]:
            more = plan["search"]["rates"] if units == plan["search"]["units"] else []
            chosen = [(scaling, rate) for scaling in plan["scalings"] for rate in (plan["rate"], *more)]
            chosen += [("none", rate) for rate in plan["plain_rates"]]
            found += [Side(str(seed), activation, str(units), scaling, f"{rate:g}") for scaling, rate in chosen]
    return found


def build(side: Side, dataset: DataSet) -> nn.Module:
    """A network with one hidden layer: scaled, or what the uniformly scaled one stands for, with plain layers."""
    torch.manual_seed(seed_for(int(side.seed), "init"))
    widths = [int(side.units), dataset.outputs]
    network = models.build("mlp", dataset.input_shape, dataset.outputs, widths=widths, activation=side.activation)
    if side.scaling == "none":
        return unscaled(adopt(network, scaling="uniform"))
    return adopt(network, scaling=side.scaling)


@torch.no_grad()
def accuracy(network: nn.Module, feed: InMemoryLoader) -> float:
    """On the validation set."""
    right, count = 0, 0
    for x, y in feed.evaluation_batches("valid"):
        right += int((network(x).argmax(1) == y).sum())
        count += len(y)
    return right / count


def train(plan: dict[str, Any], side: Side, dataset: DataSet, feed: InMemoryLoader) -> dict[str, Any]:
    """One run: its best validation accuracy, and the epoch that it was reached in."""
    network = build(side, dataset)
    optimizer = torch.optim.SGD(network.parameters(), lr=float(side.rate))
    curve: list[float] = []
    mean = math.nan
    for epoch in range(plan["epochs"]):
        losses = []
        for x, y in feed.epoch_batches(epoch):
            loss = cross_entropy(network(x), y)
            losses.append(loss.item())
            if not math.isfinite(losses[-1]):
                break
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        mean = sum(losses) / len(losses)
        if not math.isfinite(mean):
            break
        curve.append(accuracy(network, feed))
        if len(curve) - 1 - curve.index(max(curve)) >= plan["patience"]:
            break
    best = max(curve, default=math.nan)
    return {
        "state": "done" if math.isfinite(mean) else "not finite",
        "epochs": len(curve),
        "best_epoch": curve.index(best) + 1 if curve else 0,
        "valid_accuracy": f"{best:.6g}",
        "train_loss": f"{mean:.6g}",
        "valid_accuracies": " ".join(f"{each:.4g}" for each in curve),
    }


def main() -> None:
    options = make_run_parser(__doc__, HERE)
    options.add_argument("--seeds", type=int, help="fewer than the file says")
    arguments = options.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # weights that hardly move make numbers that take ten times as long
    plan = yaml_io.load_yaml(arguments.file)
    rows = ResumableCsv(arguments.results / "runs.csv", COLUMNS, key=Side._fields)
    config: Any = TypeAdapter(DataConfig).validate_python(plan["data"])
    for seed in range(arguments.seeds or plan["seeds"]):
        dataset = data.load_dataset(config, seed)
        feed = InMemoryLoader(dataset, config, torch.device("cpu"), seed=seed, rank=0, world_size=1)
        for side in sides(plan, seed):
            if rows.has(*side):
                continue
            start = time.perf_counter()
            row = side._asdict() | train(plan, side, dataset, feed)
            rows.append(row)
            print(
                f"{' '.join(side)}: {row['state']}, {row['valid_accuracy']} at {row['best_epoch']} of {row['epochs']}, "
                f"{time.perf_counter() - start:.1f} s",
                flush=True,
            )


if __name__ == "__main__":
    main()
