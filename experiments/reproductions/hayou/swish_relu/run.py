"""Train deep MLPs with Swish (SiLU) and with ReLU on the edge of chaos (Hayou, Doucet and Rousseau 2018).

    python experiments/reproductions/hayou/swish_relu/run.py [FILE.yaml] [--results DIR]

Each finished run appends a row to ``results/runs.csv``; runs that already have a row are skipped. Each side's learning
rate at each depth is chosen by the mean validation accuracy of all seeds.
"""

import sys
from functools import partial
from itertools import islice, product
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from structlearn import models
from structlearn.analysis.experiment import make_run_parser
from structlearn.hpc import data
from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.data import DataSet, InMemoryLoader
from structlearn.initialisation import NoEdgeError, edge_of_chaos, initialise, report
from structlearn.torch_utils.seeding import seed_for

sys.path.append(str(Path(__file__).resolve().parents[4]))

from experiments._shared.prune import use_one_thread
from experiments._shared.tuning import StoredRuns

HERE = Path(__file__).parent
MEASURED = ("gradient_growth", "valid_accuracy", "test_accuracy")


class Run(NamedTuple):
    """The settings of a run, as in the columns of these names."""

    layers: int
    activation: str
    init: str
    rate: float
    seed: int = 0


def init_on_unstable_edge(network: Any, batch: Tensor, bias: float) -> None:
    """Initialize as the scheme `edge` does, at a point of Swish's edge that `initialise` refuses as unstable."""
    try:
        edge = edge_of_chaos(nn.SiLU(), bias)
    except NoEdgeError as error:
        if error.unstable is None:
            raise
        edge = error.unstable
    for index, layer in enumerate(each for each in network.features if isinstance(each, nn.Linear)):
        variance = edge.weight**2 if index else (edge.q - bias**2) / float(batch.square().mean())
        nn.init.normal_(layer.weight, std=(variance / layer.in_features) ** 0.5)
        nn.init.normal_(layer.bias, std=bias)


def build(plan: dict[str, Any], run: Run, batch: Tensor, classes: int) -> nn.Module:
    """Return the initialized network. `he` is how every built-in model starts."""
    torch.manual_seed(seed_for(run.seed, "init"))
    widths = [plan["width"]] * run.layers
    network = models.build("mlp", tuple(batch.shape[1:]), classes, widths=widths, activation=run.activation)
    if run.init == "edge":
        initialise(network, "edge", batch)
    elif run.init == "unstable_edge":
        init_on_unstable_edge(network, batch, plan["unstable_bias"])
    return network


def train(plan: dict[str, Any], config: Any, dataset: DataSet, run: Run) -> dict[str, str]:
    """Train by SGD with momentum and a cosine schedule, and evaluate the last model. Divergence counts as 0."""
    loader = InMemoryLoader(dataset, config, torch.device("cpu"), seed=run.seed, rank=0, world_size=1)
    batch = next(loader.indexed_batches([np.arange(128)]))[0]
    network = build(plan, run, batch, dataset.outputs)
    row = {"gradient_growth": f"{report(network, batch).growth:.3g}"}
    optimizer = torch.optim.SGD(network.parameters(), lr=run.rate, momentum=0.9, fused=True)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, plan["steps"])
    for x, y in islice(loader.training_batches(0), plan["steps"]):
        loss = cross_entropy(network(x), y)
        if not loss.isfinite():
            return row | {"valid_accuracy": "0", "test_accuracy": "0"}
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        schedule.step()
    with torch.no_grad():
        for part in ("valid", "test"):
            correct = torch.cat([network(x).argmax(1) == y for x, y in loader.evaluation_batches(part)])
            row[f"{part}_accuracy"] = f"{correct.float().mean():.4f}"
    return row


def main() -> None:
    arguments = make_run_parser(__doc__, HERE).parse_args()
    use_one_thread()
    plan = yaml_io.load_yaml(arguments.file)
    config = resolve_config({"data": plan["data"]}).data
    trainer = partial(train, plan, config, data.load_dataset(config, 0))
    runs = StoredRuns(arguments.results / "runs.csv", Run._fields, MEASURED, trainer)
    for depth, (activation, init) in product(plan["depths"], plan["sides"]):
        runs.tune(Run(depth["layers"], activation, init, depth["rate"]), "rate", plan["rates"], plan["seeds"])


if __name__ == "__main__":
    main()
