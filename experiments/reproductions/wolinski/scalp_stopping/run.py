"""Prune an MLP by ScaLP and BN-Lasso until the source's stopping rule ends the run (Wolinski 2020, section 3.5.4).

    python experiments/reproductions/wolinski/scalp_stopping/run.py [FILE.yaml] [--results DIR]

Each finished run appends a row to ``results/runs.csv``; runs that already have a row are skipped. Seed 0 chooses the
strengths, and the learning rate and weight decay of the two baselines. The other seeds repeat the chosen settings.
"""

import copy
import sys
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.nn.functional import avg_pool2d, cross_entropy

from structlearn import models, scala
from structlearn.analysis.experiment import make_run_parser
from structlearn.hpc import data
from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.loading import resolve_config
from structlearn.pruning import BnLasso, Pruner, ScaLP
from structlearn.pruning.phase_schedule import PhaseSchedule
from structlearn.structure import Structure
from structlearn.torch_utils.seeding import seed_for

sys.path.append(str(Path(__file__).resolve().parents[4]))

from experiments._shared.prune import use_one_thread
from experiments._shared.tuning import StoredRuns

HERE = Path(__file__).parent
MEASURED = ("final_first", "final_second", "pruning_epochs", "epochs", "valid_accuracy", "test_accuracy", "units")
Splits = dict[str, tuple[torch.Tensor, torch.Tensor]]


class Run(NamedTuple):
    """The settings of a run, as in the columns of these names."""

    method: str
    """scalp, bn_lasso, or a baseline that is not pruned: dense or narrow."""
    first: int
    second: int
    strength: float
    """The factor of the penalty, or a baseline's weight decay."""
    rate: float = 1
    seed: int = 0


def load_splits(plan: dict[str, Any]) -> Splits:
    """Return normalized, downsampled images and their classes. All seeds have the same split."""
    dataset: Any = data.load_dataset(resolve_config({"data": plan["data"]}).data, 0)
    parts = {part: getattr(dataset, part) for part in ("train", "valid", "test")}
    return {
        part: (avg_pool2d((samples.inputs - dataset.mean) / dataset.std, plan["pooling"]), samples.targets)
        for part, samples in parts.items()
    }


def build(run: Run, example: torch.Tensor, patience: int) -> tuple[nn.Module, Pruner | None]:
    """Return the network and its pruner."""
    torch.manual_seed(seed_for(run.seed, "init"))
    widths = [run.first, run.second, 10]
    network: nn.Module = models.build("mlp", tuple(example.shape[1:]), 10, widths=widths, batch_norm=True)
    if run.method == "scalp":
        network = scala.adopt(network, scaling="sqrt_log")
        return network, ScaLP(
            Structure(network, example), penalty="group_lasso", strength=run.strength, patience=patience
        )
    if run.method == "bn_lasso":
        network = scala.adopt(network, scaling="uniform")
        return network, BnLasso(Structure(network, example), strength=run.strength, proximal=True, patience=patience)
    return network, None


@torch.no_grad()
def accuracy(network: nn.Module, images: torch.Tensor, classes: torch.Tensor) -> float:
    """Return the accuracy in evaluation mode."""
    return float((network.eval()(images).argmax(1) == classes).float().mean())


def train(plan: dict[str, Any], splits: Splits, run: Run) -> dict[str, Any]:
    """Train through both phases, and test the model of the second that has the best validation accuracy."""
    images, classes = splits["train"]
    network, pruner = build(run, images[:2], plan["patience"])
    schedule = PhaseSchedule(plan["patience"])  # a pruner has its own
    phases = pruner or schedule
    optimizer = torch.optim.SGD(network.parameters(), lr=run.rate, fused=True)
    shuffler = torch.Generator().manual_seed(run.seed)
    widths, units, epochs, best = [run.first, run.second], [], 0, {}
    while phases.phase != "done":
        pruning = phases.phase == "pruning"
        decay = run.strength if pruning and pruner is None else 0
        optimizer.param_groups[0].update(lr=run.rate * phases.factor, weight_decay=decay)
        network.train()
        for batch in torch.randperm(len(images), generator=shuffler).split(plan["data"]["batch_size"]):
            optimizer.zero_grad()
            cross_entropy(network(images[batch]), classes[batch]).backward()
            if pruner:
                pruner.before_step()
            optimizer.step()
            if pruner:
                pruner.after_step(optimizer)
        if pruner and pruning:
            pruner.cut(pruner.plan(), optimizer)
            widths = list(pruner.structure.widths.values())
        if pruning:
            units.append(sum(widths))
        valid, epochs = accuracy(network, *splits["valid"]), epochs + 1
        if pruner:
            pruner.after_epoch(valid)
        else:
            schedule.after_epoch(valid, sum(widths))
        if phases.best:
            best = copy.deepcopy(network.state_dict())
    network.load_state_dict(best)
    return {
        "final_first": widths[0],
        "final_second": widths[1],
        "pruning_epochs": len(units),
        "epochs": epochs,
        **{f"{part}_accuracy": f"{accuracy(network, *splits[part]):.4f}" for part in ("valid", "test")},
        "units": " ".join(map(str, units)) if pruner else "",
    }


def main() -> None:
    arguments = make_run_parser(__doc__, HERE).parse_args()
    use_one_thread()
    plan = yaml_io.load_yaml(arguments.file)
    runs = StoredRuns(arguments.results / "runs.csv", Run._fields, MEASURED, partial(train, plan, load_splits(plan)))
    units, decay, rate = plan["units"], plan["weight_decay"], plan["rate"]
    chosen = [
        runs.tune(Run(method, units, units, search["start"]), "strength", search["grid"])
        for method, search in plan["strengths"].items()
    ]
    pruned = runs.row(chosen[0])
    baselines = {"narrow": (int(pruned["final_first"]), int(pruned["final_second"])), "dense": (units, units)}
    for method, (first, second) in baselines.items():
        run = runs.tune(Run(method, first, second, decay["start"], rate["start"]), "strength", decay["grid"])
        chosen.append(runs.tune(run, "rate", rate["grid"]))
    for run in chosen:
        for seed in range(plan["seeds"]):
            runs.row(run._replace(seed=seed))


if __name__ == "__main__":
    main()
