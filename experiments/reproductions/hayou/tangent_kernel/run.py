"""Compare real training with what the neural tangent kernel predicts (Jacot 2018, Lee 2019b, Hayou 2019b).

    python experiments/reproductions/hayou/tangent_kernel/run.py [FILE.yaml] [--only PART ...]

Each section of the file is a part, and gives one table in ``results``. Everything runs in this process, on one thread,
or on a GPU where there is one.
"""

import copy
import math
import time
from collections.abc import Iterator
from itertools import islice, product
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import torch
from torch import Tensor, nn
from torch.nn.functional import mse_loss, one_hot

from structlearn import kernel, models
from structlearn.analysis.experiment import make_run_parser, save_measurements
from structlearn.hpc import data
from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.data import InMemoryLoader
from structlearn.initialisation import edge_of_chaos
from structlearn.models.activations import activation_layer
from structlearn.torch_utils.seeding import make_generator, seed_for

HERE = Path(__file__).parent
DEVICE = torch.device("cuda" if torch.cuda.is_available() else "cpu")
RISE = 100
"""A run is unstable if the loss of a batch exceeds the loss at the start so many times."""
Plan = dict[str, Any]
Found = Iterator[dict[str, Any]]


def images(section: Plan) -> tuple[Tensor, Tensor]:
    """Return all training images, normalised as in a run, and their classes as one-hot rows."""
    config = resolve_config({"data": section}).data
    dataset = data.load_dataset(config, 0)
    feed = InMemoryLoader(dataset, config, DEVICE, seed=0, rank=0, world_size=1)
    x, y = next(feed.indexed_batches([make_generator(0, "subset").permutation(len(dataset.train))]))
    return x, one_hot(y).float()


def batches(samples: int, size: int, steps: int, seed: int, *, epochs: bool) -> Tensor:
    """Return the indices of each step: shuffled by epoch as in a run, or resampled for each step."""
    draws = make_generator(seed, "order")

    def endless() -> Iterator[np.ndarray]:
        while True:
            yield from draws.permutation(samples)[: samples // size * size if epochs else size].reshape(-1, size)

    return torch.from_numpy(np.stack(list(islice(endless(), steps))))


def training(network: nn.Module, x: Tensor, y: Tensor, order: Tensor, rate: float, momentum: float) -> Iterator[float]:
    """Train with mse_loss, and yield the batch's loss after each step."""
    optimizer = torch.optim.SGD(network.parameters(), rate, momentum, fused=True)
    for batch in order:
        optimizer.zero_grad()
        loss = mse_loss(network(x[batch]), y[batch])
        loss.backward()
        optimizer.step()
        yield loss.item()


def apart(found: Tensor, wanted: Tensor) -> float:
    return float((found - wanted).norm() / wanted.norm())


def paths(plan: Plan, x: Tensor, y: Tensor) -> Found:
    """Real and linearised runs from one start on the same batches, and the predicted moments, by step."""
    n, size, steps = plan["samples"], plan["batch_size"], plan["steps"]
    x, y = x[:n], 2 * y[:n, ::2].sum(1, keepdim=True) - 1
    shown = np.unique(np.geomspace(1, steps, 16).round().astype(int)).tolist()
    orders = [batches(n, size, steps, seed, epochs=False) for seed in range(plan["simulated"])]
    infinite = kernel.infinite_kernel(x, widths=[1] * plan["layers"], bias=plan["bias"])
    rate = plan["share"] * kernel.ceiling(infinite, batch_size=size)
    for width in plan["widths"]:
        torch.manual_seed(seed_for(0, "init"))
        start = kernel.ntk_perceptron(x[0].numel(), 1, widths=[width] * plan["layers"], bias=plan["bias"]).to(DEVICE)
        first, residuals = kernel.empirical_kernel(start, x), (start(x) - y).detach().cpu()
        predicted = kernel.sgd_moments(first, residuals, rate=rate, steps=steps, batch_size=size)
        linear = torch.stack([kernel.linearised_run(first, residuals, each, rate=rate)[shown] for each in orders])
        real = torch.empty_like(linear[: plan["runs"]])
        for run, order in zip(real, orders, strict=False):
            network = copy.deepcopy(start)
            for step, _ in enumerate(training(network, x, y, order, rate / 2, 0.0), 1):
                if step in shown:
                    run[shown.index(step)] = (network(x) - y).detach()
        moved = apart(kernel.empirical_kernel(network, x), first)
        for step, mine, its in zip(shown, real.unbind(1), linear.unbind(1), strict=True):
            same, losses = its[: len(mine)], its.square().mean((1, 2)) / 2
            yield {
                "width": width, "step": step, "rate": rate, "from_infinite": apart(first, infinite), "moved": moved,
                "loss_predicted": float(predicted.loss[step]), "loss_simulated": float(losses.mean()),
                "loss_low": float(losses.quantile(0.05)), "loss_high": float(losses.quantile(0.95)),
                "loss_real": float(mine.square().mean() / 2), "loss_linear": float(same.square().mean() / 2),
                "spread_predicted": float(predicted.variance[step].mean().sqrt()),
                "spread_simulated": float(its.var(0).mean().sqrt()),
                "spread_real": float(mine.var(0).mean().sqrt()), "spread_linear": float(same.var(0).mean().sqrt()),
                "gap": float((mine - same).square().mean().sqrt()),
            }  # fmt: skip


def limit(
    start: nn.Module, x: Tensor, y: Tensor, order: Tensor, momentum: float, ceiling: float, *, fails: bool = False
) -> float:
    """Return the least rate at which a run is unstable or, with `fails`, ends no better than a constant prediction.

    It is a multiple of the ceiling, found by halving an interval from 1/4 to 64, to within 5 %.
    """
    highest = math.inf if fails else RISE * mse_loss(start(x[:1000]), y[:1000]).item()

    def holds(factor: float) -> bool:
        network = copy.deepcopy(start)
        if not all(loss < highest for loss in training(network, x, y, order, factor * ceiling, momentum)):
            return False
        return not fails or bool(mse_loss(network(x[:1000]), y[:1000]) < y.var(0, correction=0).mean())

    low, high = 0.25, 64.0
    for _ in range(6):
        middle = math.sqrt(low * high)
        low, high = (middle, high) if holds(middle) else (low, middle)
    return math.sqrt(low * high)


def ceilings(plan: Plan, x: Tensor, y: Tensor) -> Found:
    """The ceiling from 256 samples, against training on all samples that are shuffled by epoch."""
    for (model, options), seed in product(plan["models"].items(), range(plan["seeds"])):
        torch.manual_seed(seed_for(seed, "init"))
        start = models.build(input_shape=tuple(x.shape[1:]), outputs=y.shape[1], **options).to(DEVICE)
        first = kernel.empirical_kernel(start, x[256 * seed :][:256])  # as network_ceiling does, but only once
        for size, momentum in product(plan["batch_sizes"], plan["momenta"]):
            rate = kernel.ceiling(first, batch_size=size, momentum=momentum, population=len(x)) * y.shape[1] / 2
            order = batches(len(x), size, plan["steps"], seed, epochs=True)
            yield {
                "model": model, "seed": seed, "batch_size": size, "momentum": momentum, "ceiling": rate,
                "of_mean": kernel.ceiling(first, momentum=momentum) * y.shape[1] / 2,
                "unstable": limit(start, x, y, order, momentum, rate),
                "fails": limit(start, x, y, order, momentum, rate, fails=True),
            }  # fmt: skip


def sampling(plan: Plan, x: Tensor, y: Tensor) -> Found:
    """The exact ceiling of a linear model, against batches that are resampled, and shuffled by epoch."""
    x, y = x[: plan["samples"]].flatten(1), y[: plan["samples"]]
    for size, momentum, seed in product(plan["batch_sizes"], plan["momenta"], range(plan["seeds"])):
        torch.manual_seed(seed_for(seed, "init"))
        start = nn.Linear(x.shape[1], y.shape[1]).to(DEVICE)
        rate = kernel.network_ceiling(start, x, batch_size=size, momentum=momentum, samples=len(x)).mse_loss
        for epochs in (False, True):
            order = batches(len(x), size, plan["steps"], seed, epochs=epochs)
            yield {
                "batch_size": size, "momentum": momentum, "seed": seed, "epochs": epochs, "ceiling": rate,
                "unstable": limit(start, x, y, order, momentum, rate),
            }  # fmt: skip


def spectra(plan: Plan, x: Tensor, y: Tensor) -> Found:
    """Eigenvalues at infinite width, and gradient descent from the output 0 at half of the ceiling."""
    n = plan["samples"]
    x, y = x[: 2 * n], y[: 2 * n].cpu().double()
    for (start, (name, factor)), layers in product(plan["starts"].items(), plan["layers"]):
        edge = edge_of_chaos(activation_layer(name))
        weights = [math.sqrt(edge.q - edge.bias**2), *[factor * edge.weight] * layers]  # the first layer starts at q
        both = kernel.infinite_kernel(x, x[:n], widths=[1] * layers, activation=name, weight=weights, bias=edge.bias)
        rate, answers = kernel.ceiling(both[:n]) / 2, torch.zeros_like(y)
        for _ in range(plan["steps"]):
            answers -= rate / n * both @ (answers - y)[:n]
        right = (answers.argmax(1) == y.argmax(1)).double()
        values = torch.linalg.eigvalsh(both[:n]).flip(0)
        for place in np.unique(np.geomspace(1, n, 40).round().astype(int)):
            yield {
                "start": start, "layers": layers, "place": place, "eigenvalue": float(values[place - 1]),
                "loss": float((answers - y)[:n].square().sum(1).mean() / 2), "held_out": float(right[n:].mean()),
            }  # fmt: skip


PARTS = {each.__name__: each for each in (paths, ceilings, sampling, spectra)}


def main() -> None:
    options = make_run_parser(__doc__, HERE)
    options.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS))
    given = options.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    plan = yaml_io.load_yaml(given.file)
    x, y = images(plan["data"])
    for part in given.only:
        began = time.process_time()
        save_measurements({part: pd.DataFrame(PARTS[part](plan[part], x, y))}, given.results)
        print(f"{part}: {time.process_time() - began:.0f} s of CPU", flush=True)


if __name__ == "__main__":
    main()
