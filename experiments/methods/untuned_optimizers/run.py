"""Train every task with every optimizer, three seeds each. It resumes, and skips what is done."""

from __future__ import annotations

import argparse
import math
from functools import partial
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import torch
from tasks import TASKS, Task, batches, evaluate, task_loss

import structlearn
from structlearn import methods
from structlearn.analysis.resumable_csv import ResumableCsv

if TYPE_CHECKING:
    from collections.abc import Iterator

    from torch import nn

    from experiments._shared.shared_data import Data
    from structlearn.methods.method import Method

SEEDS: Final = (0, 1, 2)
METHODS: Final = {"auto": methods.auto(rule=1), "alrao": methods.alrao_adam(lr_min=1e-3, lr_max=1e-2)}
"""The side `alrao` is the best form of Alrao that `alrao.py` found."""
SIDES: Final = ("adamw", "adam", "schedule_free", "prodigy", *METHODS)
RATES: Final = [float(f"{digit}e{power}") for power in range(-6, 1) for digit in (1, 3)]
"""The rates of which AdamW's grid is a stretch."""
COLUMNS: Final = ("task", "side", "lr", "seed", "loss", "accuracy", "chosen_lr")


class Run(NamedTuple):
    """One training. Only AdamW is given a rate."""

    task: str
    side: str
    lr: float | None
    seed: int


def train_with_peer(run: Run, task: Task, model: nn.Module, samples: Data) -> nn.Module:
    """Train with an optimizer of torch or of another package, as its documentation says."""
    from prodigyopt import Prodigy
    from schedulefree import AdamWScheduleFree  # type: ignore[import-untyped]

    optimizer: Any
    warmup = task.steps // 20
    if run.side == "adamw":
        optimizer = torch.optim.AdamW(model.parameters(), lr=run.lr or 0, fused=True)
    elif run.side == "adam":
        optimizer = torch.optim.Adam(model.parameters(), fused=True)
    elif run.side == "prodigy":
        optimizer, warmup = Prodigy(model.parameters()), 0
    else:
        optimizer = AdamWScheduleFree(model.parameters())
        optimizer.train()
    scheduler = warmup_cosine(optimizer, warmup, task.steps) if run.side in ("adamw", "prodigy") else None
    for inputs, targets in batches(task, samples, run.seed):
        task_loss(task, model(inputs), targets).backward()
        optimizer.step()
        optimizer.zero_grad()
        if scheduler:
            scheduler.step()
    if run.side == "schedule_free":
        optimizer.eval()
        torch.optim.swa_utils.update_bn(islice(batches(task, samples, run.seed), 50), model)
    return model


def warmup_cosine(optimizer: torch.optim.Optimizer, warmup: int, steps: int) -> torch.optim.lr_scheduler.LambdaLR:
    """Return a schedule that rises linearly for `warmup` steps, and then falls to zero along a cosine."""

    def factor(step: int) -> float:
        return (
            (step + 1) / warmup if step < warmup else (1 + math.cos(math.pi * (step - warmup) / (steps - warmup))) / 2
        )

    return torch.optim.lr_scheduler.LambdaLR(optimizer, factor)


def train_with_method(
    method: Method, task: Task, model: nn.Module, samples: Data, seed: int, *, trained: bool | None = None
) -> tuple[nn.Module, float | None]:
    """Train with `auto`, or with Alrao and AdamW's schedule. Return the model, and the rate that `auto` has chosen."""
    training = structlearn.prepare(
        model, method, example=samples.inputs[:2], task=task.kind, trained=trained, seed=seed
    )
    optimizer = training.optimizer()
    scheduler = None if isinstance(method, methods.auto) else warmup_cosine(optimizer, task.steps // 20, task.steps)
    for inputs, targets in batches(task, samples, seed):
        training.loss(training.model(inputs), targets).backward()
        optimizer.step()
        optimizer.zero_grad()
        if scheduler:
            scheduler.step()
    return training.export_model(), None if scheduler else training.learning_rate


def set_up(task: Task, folder: Path, seed: int) -> tuple[nn.Module, Data]:
    """Set up this process for a run, and return the new model and its data."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    samples = task.data(folder)
    torch.manual_seed(seed)
    return task.model().train(), samples


def train(run: Run, folder: Path) -> dict[str, Any]:
    """Train and test one model, and return its row."""
    task, chosen_lr = TASKS[run.task], None
    model, samples = set_up(task, folder, run.seed)
    if run.side in METHODS:
        model, chosen_lr = train_with_method(METHODS[run.side], task, model, samples, run.seed)
    else:
        model = train_with_peer(run, task, model, samples)
    loss, accuracy = evaluate(task, model, samples)
    return {**run._asdict(), "loss": loss, "accuracy": accuracy, "chosen_lr": chosen_lr}


def adamw_runs(name: str, table: ResumableCsv) -> Iterator[Run]:
    """Yield the runs that tune AdamW, as far as they are known.

    The first seed runs at five rates, and at more while the best is at an edge. The best two get the other seeds.
    """
    rows = [row for row in table if (row["task"], row["side"], row["seed"]) == (name, "adamw", "0")]
    errors = {
        RATES.index(float(row["lr"])): -float(row["accuracy"]) if row["accuracy"] else float(row["loss"])
        for row in rows
    }
    ranking = sorted(errors, key=lambda index: math.inf if math.isnan(errors[index]) else errors[index])
    middle = RATES.index(TASKS[name].middle_lr)
    grid = set(range(middle - 2, middle + 3))
    if grid <= errors.keys():
        grid |= {ranking[0] - 1, ranking[0] + 1}
    yield from (Run(name, "adamw", RATES[index], SEEDS[0]) for index in sorted(grid))
    if grid <= errors.keys():
        yield from (Run(name, "adamw", RATES[index], seed) for index in ranking[:2] for seed in SEEDS[1:])


def missing_runs(names: list[str], sides: list[str], table: ResumableCsv) -> list[Run]:
    """Return the runs that can start now: side by side, and within a side seed by seed."""
    runs: list[Run] = []
    for side in sides:
        if side == "adamw":
            runs += sorted((run for name in names for run in adamw_runs(name, table)), key=lambda run: run.seed)
        else:
            runs += [Run(name, side, None, seed) for seed in SEEDS for name in names]
    return [run for run in runs if not table.has(*run)]


def main() -> None:
    """Run what is missing."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="the folder with the data sets")
    parser.add_argument("--results", type=Path, default=Path(__file__).parent / "results")
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=list(SIDES))
    parser.add_argument("--processes", type=int, default=2)
    options = parser.parse_args()
    table = ResumableCsv(options.results / "runs.csv", COLUMNS, Run._fields)
    missing = partial(missing_runs, options.tasks, options.sides, table)
    for run in table.complete(missing, partial(train, folder=options.data), options.processes):
        print(run, flush=True)


if __name__ == "__main__":
    main()
