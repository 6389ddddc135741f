"""Compare SHADE and REVE with weight decay and dropout on CIFAR-10 (Blot 2018, tables 4.1 and 5.1).

    python experiments/reproductions/blot/shade_reve/run.py [FILE.yaml] [--results DIR]

Each finished run appends a row to ``results/runs.csv``; runs that already have a row are skipped. Seed 0 chooses the
learning rate without a regularizer, and then each method's strength. The other seeds repeat the chosen settings.
"""

import sys
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from structlearn import models
from structlearn.analysis.experiment import make_run_parser
from structlearn.hpc.config import yaml_io
from structlearn.regularizers import Dropout, Regularizer, Reve, Shade
from structlearn.torch_utils.seeding import seed_for

sys.path.append(str(Path(__file__).resolve().parents[4]))

from experiments._shared.image_tasks import read_split
from experiments._shared.prune import use_one_thread
from experiments._shared.tuning import StoredRuns

HERE = Path(__file__).parent
MEASURED = ("train_accuracy", "valid_accuracy", "test_accuracy", "test_loss")
Splits = dict[str, tuple[Tensor, Tensor]]


class Run(NamedTuple):
    """The settings of a run, as in the columns of these names."""

    network: str
    method: str
    rate: float
    strength: float = 0
    """The factor of weight decay, the rate of dropout, or the factor of SHADE or REVE in the loss."""
    base_decay: float = 0
    """The weight decay that REVE is added to, as in the source."""
    seed: int = 0


def load_splits(section: dict[str, Any]) -> Splits:
    """Return normalized images and their classes. All seeds have the same split."""

    def read(part: str) -> tuple[Tensor, Tensor]:
        folder = Path(section["folder"]).expanduser()
        if not (folder / f"cifar10-{part}.npz").exists():
            read_split(folder, "cifar10", part)  # decodes the images, and writes that file
        with np.load(folder / f"cifar10-{part}.npz") as file:
            return torch.from_numpy(file["images"]).permute(0, 3, 1, 2).float(), torch.from_numpy(file["classes"])

    images, classes = read("train")
    order = torch.from_numpy(np.random.default_rng(0).permutation(len(images)))
    train, valid = order[: section["train"]], order[-section["valid"] :]
    splits = {"train": (images[train], classes[train]), "valid": (images[valid], classes[valid]), "test": read("test")}
    std, mean = torch.std_mean(images[train], dim=(0, 2, 3), keepdim=True)
    return {part: ((x - mean) / std, y) for part, (x, y) in splits.items()}


def attach(network: nn.Module, run: Run, example: Tensor) -> Regularizer | None:
    """Attach the run's regularizer. Weight decay is left to the optimizer."""
    if run.method == "dropout":
        last_two = [name for name, layer in network.named_modules() if isinstance(layer, nn.Linear)][-2:]
        return Dropout(network, run.strength, layers=last_two)
    if run.method.startswith("shade"):
        return Shade(network, example, strength=run.strength, logits=run.method == "shade")
    if run.method.startswith("reve"):
        on = "y" if run.method == "reve_on_y" else "z"
        return Reve(network, strength=run.strength, on=on, mixture=run.method != "reve_one_gaussian")
    return None


@torch.no_grad()
def evaluate(network: nn.Module, splits: Splits) -> dict[str, str]:
    """Return the measured columns."""
    network.eval()
    logits = {part: torch.cat([network(batch) for batch in x.split(250)]) for part, (x, _) in splits.items()}
    row = {f"{part}_accuracy": (logits[part].argmax(1) == y).float().mean() for part, (_, y) in splits.items()}
    row["test_loss"] = cross_entropy(logits["test"], splits["test"][1])
    return {name: f"{value:.4f}" for name, value in row.items()}


def train(plan: dict[str, Any], splits: Splits, run: Run) -> dict[str, str]:
    """Train by SGD with momentum and a cosine schedule, and evaluate the last model."""
    section, size = plan["networks"][run.network], plan["batch_size"]
    images, classes = (each[: section["images"]] for each in splits["train"])
    torch.manual_seed(seed_for(run.seed, "init"))
    network: Any = models.build(run.network, tuple(images.shape[1:]), 10, **section["options"])
    network.to(memory_format=torch.channels_last)
    regularizer = attach(network, run, images[:2])
    decay = run.strength if run.method == "weight_decay" else run.base_decay
    optimizer = torch.optim.SGD(network.parameters(), lr=run.rate, momentum=0.9, weight_decay=decay, fused=True)
    steps = len(images) // size
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, section["epochs"] * steps)
    shuffler = np.random.default_rng(run.seed)
    torch.manual_seed(seed_for(run.seed, "forward"))
    for _ in range(section["epochs"]):
        for batch in torch.from_numpy(shuffler.permutation(len(images))).split(size)[:steps]:
            loss = cross_entropy(network(images[batch]), classes[batch])
            if regularizer is not None and (term := regularizer.loss(classes[batch])) is not None:
                loss = loss + term
            if not loss.isfinite():
                return {"valid_accuracy": "0"}
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            schedule.step()
    return evaluate(network, splits | {"train": (images, classes)})


def main() -> None:
    arguments = make_run_parser(__doc__, HERE).parse_args()
    use_one_thread()
    plan = yaml_io.load_yaml(arguments.file)
    trainer = partial(train, plan, load_splits(plan["data"]))
    runs = StoredRuns(arguments.results / "runs.csv", Run._fields, MEASURED, trainer)
    for network in plan["networks"]:
        chosen = {"none": runs.tune(Run(network, "none", plan["rate"]["start"]), "rate", plan["rate"]["grid"])}
        for method, search in plan["methods"].items():
            decay = chosen["weight_decay"].strength if method == "reve" else 0
            start = Run(network, method, chosen["none"].rate, search["start"], decay)
            chosen[method] = runs.tune(start, "strength", search["grid"])
        ablations = [chosen["reve"]._replace(method=method) for method in plan["ablations"]]
        for run in (*chosen.values(), *ablations):
            for seed in range(plan["seeds"]):
                runs.row(run._replace(seed=seed))
    for probe in plan["probes"]:
        for strength in probe["strengths"]:
            runs.row(Run(probe["network"], probe["method"], probe["rate"], strength))


if __name__ == "__main__":
    main()
