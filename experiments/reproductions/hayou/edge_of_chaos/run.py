"""Measure deep networks at their start, on and off the edge of chaos, and train them (Hayou 2019 and 2021).

    python experiments/reproductions/hayou/edge_of_chaos/run.py [FILE.yaml] [--only PART ...]

Each section of the file is a part, and gives one table in ``results``. Trained runs are kept one by one: finished runs
are skipped. Everything runs in this process, on one thread, or on a GPU where there is one.
"""

import math
import time
from collections.abc import Iterator
from functools import cache
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from structlearn import models
from structlearn.analysis.experiment import make_run_parser, save_measurements
from structlearn.analysis.resumable_csv import ResumableCsv
from structlearn.hpc import data
from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.data import InMemoryLoader
from structlearn.initialisation import STARTS, MeanField, NoEdgeError, edge_of_chaos, initialise, report
from structlearn.initialisation.depth_correlation import correlation_gaps, gap_constant
from structlearn.initialisation.residual_scaling import scale_residuals
from structlearn.models.activations import activation_gain, activation_layer
from structlearn.models.base import Residual
from structlearn.torch_utils.seeding import seed_for

HERE = Path(__file__).parent
DEVICE = torch.device("cuda" if torch.cuda.is_available() else "cpu")
OFF = {"ordered": 0.9, "chaotic": 1.1}
"""Starts beside the edge: factors on its weights, in all hidden layers but the first."""
Plan = dict[str, Any]
Found = Iterator[dict[str, Any]]


class Images:
    """The data set, split alike for all seeds."""

    def __init__(self, section: Plan) -> None:
        self.config = resolve_config({"data": section}).data
        self.dataset = data.load_dataset(self.config, 0)
        self.some: Tensor = next(self.feed(0).indexed_batches([np.arange(128)]))[0].cpu()

    def feed(self, seed: int) -> InMemoryLoader:
        """Return the batches in the order of a seed."""
        return InMemoryLoader(self.dataset, self.config, DEVICE, seed=seed, rank=0, world_size=1)

    def perceptron(self, activation: str, layers: int, width: int, start: str, seed: int) -> nn.Module:
        """Return an MLP of the given depth, as a run builds it."""
        torch.manual_seed(seed_for(seed, "init"))
        shape, outputs = self.dataset.input_shape, self.dataset.outputs
        network = models.build("mlp", shape, outputs, widths=[width] * layers, activation=activation)
        if start != "he":
            name = "edge" if start in OFF else start
            initialise(network, name, self.some if "batch" in STARTS[name] else None)
        for layer in [each for each in network.features if isinstance(each, nn.Linear)][1:]:
            layer.weight.data.mul_(OFF.get(start, 1.0))
        return network


# --- at the start --------------------------------------------------------------------------------------


def growth(plan: Plan, images: Images) -> Found:
    """Return the growth of the squared gradient over the layers: measured and predicted for infinite width at q = 1."""
    for name, start in product(plan["activations"], plan["starts"]):
        chi = 1.0 if start == "edge" else MeanField(activation_layer(name)).chi(1.0, activation_gain(name))
        for seed in range(plan["seeds"]):
            found = report(images.perceptron(name, plan["layers"] + 1, plan["width"], start, seed), images.some)
            yield {
                "activation": name, "start": start, "seed": seed, "layers": plan["layers"], "growth": found.growth,
                "chi": chi, "last_q": found.hidden[-1].q,
            }  # fmt: skip


def plane(plan: Plan, _: Images) -> Found:
    """Chi at the variance that is reached from 1 after many layers; a variance is held within what can be computed."""
    for name in plan["activations"]:
        field = MeanField(activation_layer(name))
        for bias, weight in product(np.linspace(*plan["biases"]), np.linspace(*plan["weights"])):
            q = 1.0
            for _layer in range(plan["layers"]):
                q, before = min(max(field.variance(q, weight, bias), 1e-4), 1e3), q
                if abs(q - before) < 1e-5 * q:
                    break
            yield {"activation": name, "bias": bias, "weight": weight, "chi": round(field.chi(q, weight), 3)}


def edges(plan: Plan, _: Images) -> Found:
    """The edge at each deviation of biases, stable or not."""
    for name, bias in product(plan["activations"], np.linspace(*plan["biases"])):
        try:
            edge = edge_of_chaos(activation_layer(name), float(bias))
        except NoEdgeError as error:
            edge = error.unstable
        if edge is not None:
            yield {"activation": name, **edge._asdict()}


def correlations(plan: Plan, _: Images) -> Found:
    """1 - c of independent inputs on the edge: at infinite width, by its closed form, and in drawn networks."""
    shown = np.unique(np.geomspace(1, plan["layers"], 40).round().astype(int))
    for name in plan["activations"]:
        activation = activation_layer(name)
        edge = edge_of_chaos(activation)
        exact, constant = correlation_gaps(activation, edge, plan["layers"]), gap_constant(activation, edge)
        drawn = []
        for seed in range(plan["seeds"]):
            torch.manual_seed(seed_for(seed, "init"))
            inputs, widths = torch.randn(32, plan["width"]), [plan["width"]] * (plan["drawn_layers"] + 1)
            network = models.build("mlp", (plan["width"],), 10, widths=widths, activation=name)
            network = initialise(network, "edge", inputs)
            drawn.append([1 - row.correlation for row in report(network, inputs).hidden[1:]])
        for layer in shown:
            yield {
                "activation": name, "layer": layer, "infinite": exact[layer - 1],
                "closed": 9 * math.pi**2 / (2 * layer**2) if name == "relu" else constant / layer,
                "drawn": np.mean(drawn, 0)[layer - 1] if layer <= plan["drawn_layers"] else math.nan,
            }  # fmt: skip


def residual(plan: Plan, images: Images) -> Found:
    """The first layer's gradient below blocks y + a W relu(y), also with a BatchNorm before the ReLU. In float64."""
    width, inputs = plan["width"], images.some.flatten(1).double()
    for normalised, blocks, seed in product((False, True), plan["blocks"], range(plan["seeds"])):
        torch.manual_seed(seed_for(seed, "init"))
        norm = nn.BatchNorm1d if normalised else nn.Identity
        branches = [nn.Sequential(norm(width), nn.ReLU(), nn.Linear(width, width)) for _ in range(blocks)]
        chain = [Residual(branch, nn.Identity(), nn.Identity()) for branch in branches]
        network = nn.Sequential(nn.Linear(inputs.shape[1], width), *chain, nn.Linear(width, images.dataset.outputs))
        initialise(network.double(), "he")
        for scale in plan["scales"]:
            gradient = report(scale_residuals(network, scale), inputs).layers[0].gradient
            yield {"normalised": normalised, "blocks": blocks, "scale": scale, "seed": seed, "gradient": gradient}


# --- trained -------------------------------------------------------------------------------------------


class Side(NamedTuple):
    """Choices of a run, as in the columns of these names."""

    activation: str
    layers: int
    start: str
    rate: float
    seed: int


def train(plan: Plan, side: Side, images: Images) -> dict[str, float]:
    """Return the accuracies after training by SGD with momentum 0.9; 0 for a run that diverges."""
    network = images.perceptron(side.activation, side.layers, plan["width"], side.start, side.seed).to(DEVICE)
    optimizer = torch.optim.SGD(network.parameters(), lr=side.rate, momentum=0.9, fused=True)
    feed, steps = images.feed(side.seed), plan["steps"]
    for step, (x, y) in zip(range(steps), feed.training_batches(0), strict=False):
        optimizer.param_groups[0]["lr"] = side.rate * (1 - step / steps if plan["falling"] else 1)
        loss = cross_entropy(network(x), y)
        if not loss.isfinite():
            return {"valid": 0.0, "test": 0.0}
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    with torch.no_grad():
        right = {
            part: [network(x).argmax(1) == y for x, y in feed.evaluation_batches(part)] for part in ("valid", "test")
        }
    return {part: round(float(torch.cat(each).float().mean()), 4) for part, each in right.items()}


def trained(plan: Plan, images: Images, file: Path) -> None:
    """Train each start at all rates with seed 0, and with the other seeds at the rate that validates best."""
    rows = ResumableCsv(file, [*Side._fields, "valid", "test"], key=Side._fields)

    @cache
    def accuracy(side: Side) -> float:
        if not rows.has(*side):
            began = time.perf_counter()
            rows.append(side._asdict() | (found := train(plan, side, images)))
            print(*side, found, f"{time.perf_counter() - began:.1f} s", flush=True)
        return next(float(row["valid"]) for row in rows if all(row[k] == str(v) for k, v in side._asdict().items()))

    for seed, name, layers, start in product(range(plan["seeds"]), plan["activations"], plan["layers"], plan["starts"]):
        if "rates_times_layers" in plan:
            rates = [float(f"{each / layers:.3g}") for each in plan["rates_times_layers"]]
        else:
            rates = [resolve_config({"model": {"activation": name}, "optimizer": {"name": "sgd"}}).optimizer.lr]
        best = max((Side(name, layers, start, rate, 0) for rate in rates), key=accuracy)
        accuracy(best._replace(seed=seed))


MEASURED = {each.__name__: each for each in (growth, plane, edges, correlations, residual)}
TRAINED = ("depths", "defaults")


def main() -> None:
    options = make_run_parser(__doc__, HERE)
    options.add_argument("--only", nargs="+", choices=[*MEASURED, *TRAINED], default=[*MEASURED, *TRAINED])
    given = options.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # gradients that vanish make numbers that take ten times as long
    plan = yaml_io.load_yaml(given.file)
    images = Images(plan["data"])
    for part in given.only:
        if part in MEASURED:
            save_measurements({part: pd.DataFrame(MEASURED[part](plan[part], images))}, given.results)
        else:
            trained(plan[part], images, given.results / f"{part}.csv")


if __name__ == "__main__":
    main()
