"""Train every task on its sides, at three budgets and with three seeds. It resumes, and skips what is done."""

from __future__ import annotations

import argparse
import sys
import time
from functools import partial
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

sys.path.append(str(Path(__file__).resolve().parents[3]))

import sides
import torch

from experiments._shared.image_tasks import TASKS, Task, accuracy, example, load
from experiments.methods.budget_pruning.peer import RANKINGS
from structlearn import methods
from structlearn.analysis.resumable_csv import ResumableCsv
from structlearn.structure import Structure

if TYPE_CHECKING:
    from collections.abc import Iterator

    from torch import nn

SEEDS: Final = (0, 1, 2)
BUDGETS: Final = (0.1, 0.25, 0.05)
"""Fractions of the uncut model's FLOPs. The first one, with the first seed, is also for tuning."""
RATES: Final = [float(f"{digit}e{power}") for power in range(-4, 1) for digit in (1, 3)]
SOURCES: Final = ("norm", "bn_lasso", "shrinknets", "scalp")
MAIN_SIDES: Final = ("narrow", "budget", "torch_pruning", "narrow_equal_flops")
SIDES: Final = (*MAIN_SIDES, "uncut", "budget_without_teacher", *SOURCES)
FINE_TUNING_STEPS: Final = 125
FINE_TUNING_LR: Final = 1e-3
"""How the pretrained model is adapted to its task once, before any side gets it."""
RESULTS: Final = Path(__file__).parent / "results"


class Run(NamedTuple):
    """One training."""

    task: str
    side: str
    recipe: str
    budget: float
    lr: float
    steps: int
    seed: int

    @property
    def is_for_tuning(self) -> bool:
        """Whether it is also evaluated on the validation samples."""
        return (self.budget, self.seed) == (BUDGETS[0], SEEDS[0])


COLUMNS: Final = (*Run._fields, "valid_accuracy", "accuracy", "flops", "training_flops", "widths", "cpu_seconds")


def uncut_model(task: Task, folder: Path, seed: int) -> nn.Module:
    """Return the model that a run starts from. The adapted pretrained one is kept in a file beside the data."""
    torch.manual_seed(seed)
    model, file = task.model(), folder / f"{task.dataset}-fine-tuned.pt"
    if task.pretrained:
        if not file.exists():
            training = sides.Training(task, load(task, folder, "train"), model, 1, FINE_TUNING_STEPS, FINE_TUNING_LR, 0)
            torch.save(sides.train_static(training, model).model.state_dict(), file)
        model.load_state_dict(torch.load(file, weights_only=True))
    return model


def train_side(run: Run, training: sides.Training) -> sides.Trained:
    """Train as the run's side does."""
    if run.side == "uncut":
        return sides.train_static(training, training.uncut)
    if run.side.startswith("narrow"):
        return sides.train_static(training, sides.narrow_model(training))
    if run.side == "torch_pruning":
        return sides.train_with_torch_pruning(training, *run.recipe.split())
    if run.side.startswith("budget"):
        distill = None if run.side == "budget" else False
        return sides.train_with_method(training, methods.budget(flops=run.budget, distill=distill, units=["channels"]))
    return sides.train_with_target(training, run.side)


def train(run: Run, folder: Path) -> dict[str, Any]:
    """Train and test one model, and return its row. FLOPs are fractions of the uncut model's."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    task = TASKS[run.task]
    samples, uncut = load(task, folder, "train"), uncut_model(task, folder, run.seed)
    training = sides.Training(task, samples, uncut, run.budget, run.steps, run.lr, run.seed)
    full, start = training.flops(uncut), time.process_time()
    model, training_flops = train_side(run, training)
    return {
        **run._asdict(),
        "cpu_seconds": round(time.process_time() - start, 1),
        "valid_accuracy": round(accuracy(task, model, load(task, folder, "valid")), 2) if run.is_for_tuning else None,
        "accuracy": round(accuracy(task, model, load(task, folder, "test")), 2),
        "flops": round(training.flops(model) / full, 5),
        "training_flops": round(training_flops / (3 * full * task.steps), 5),
        "widths": " ".join(map(str, Structure(model, example(task, samples)).widths.values())),
    }


def _best(runs: list[Run], table: ResumableCsv) -> Run | None:
    """Return the run with the highest validation accuracy; None while one is missing."""
    scores = {tuple(row[name] for name in Run._fields): row["valid_accuracy"] for row in table}
    found = {run: scores.get(tuple(map(str, run))) for run in runs}
    return max(runs, key=lambda run: float(found[run] or 0)) if all(found.values()) else None


class Tuning(NamedTuple):
    """The runs that tune a side, as far as they are known, and the best once all are done."""

    runs: list[Run]
    best: Run | None


def tune_rate(first: Run, table: ResumableCsv) -> Tuning:
    """Try a run's rate and its two neighbors, and more while the best is at an edge."""
    low, high = RATES.index(first.lr) - 1, RATES.index(first.lr) + 1
    while True:
        runs = [first._replace(lr=lr) for lr in RATES[low : high + 1]]
        if (best := _best(runs, table)) not in (runs[0], runs[-1]):
            return Tuning(runs, best)
        low, high = low - (best == runs[0]), high + (best == runs[-1])


def tune_torch_pruning(narrow: Run, table: ResumableCsv) -> Tuning:
    """Try every ranking at the narrow model's rate, then the best one gradually, and then other rates."""
    runs = [narrow._replace(side="torch_pruning", recipe=f"{ranking} once") for ranking in RANKINGS]
    if (best := _best(runs, table)) is not None:
        runs.append(best._replace(recipe=best.recipe.replace("once", "gradual")))
    if (best := _best(runs, table)) is None:
        return Tuning(runs, None)
    rates = tune_rate(best, table)
    return Tuning(runs + rates.runs, rates.best)


def runs_of_task(name: str, table: ResumableCsv) -> Iterator[Run]:
    """Yield the runs of a task, as far as their settings are known."""
    task = TASKS[name]
    first = Run(name, "narrow", "", BUDGETS[0], task.middle_lr, task.steps, SEEDS[0])
    runs, narrow = tune_rate(first, table)
    yield from runs
    if narrow is None:
        return
    tuned = [narrow]
    if task.pretrained:
        ours, peer = tune_rate(narrow._replace(side="budget"), table), tune_torch_pruning(narrow, table)
        yield from (*ours.runs, *peer.runs)
        tuned += [best for best in (ours.best, peer.best) if best is not None]
    sources = [first._replace(side=side) for side in SOURCES if sides.applies(side, name)]
    costs = {tuple(row[key] for key in Run._fields): float(row["training_flops"]) for row in table}
    for budget, seed in product(BUDGETS, SEEDS):
        compared = {each.side: each._replace(budget=budget, seed=seed) for each in (*tuned, *sources)}
        yield from compared.values()
        spent = [costs.get(tuple(map(str, compared.get(side, ())))) for side in ("budget", "narrow")]
        if spent[0] and spent[1]:
            yield compared["narrow"]._replace(side="narrow_equal_flops", steps=round(task.steps * spent[0] / spent[1]))
        if task.pretrained and "budget" in compared and budget == BUDGETS[0]:
            yield compared["budget"]._replace(side="budget_without_teacher")
    yield narrow._replace(side="uncut", budget=1.0, lr=FINE_TUNING_LR if task.pretrained else narrow.lr)


def missing_runs(names: list[str], wanted: list[str], table: ResumableCsv) -> list[Run]:
    """Return the runs that can start now: those of the main comparison first, and seed by seed."""
    runs = dict.fromkeys(run for name in names for run in runs_of_task(name, table))
    missing = [run for run in runs if run.side in wanted and not table.has(*run)]
    return sorted(missing, key=lambda run: (run.side not in MAIN_SIDES, run.seed, BUDGETS[0] != run.budget))


def main() -> None:
    """Run what is missing."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="the folder with the data sets")
    parser.add_argument("--results", type=Path, default=RESULTS)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=list(SIDES))
    parser.add_argument("--processes", type=int, default=2)
    options = parser.parse_args()
    for task in (TASKS[name] for name in options.tasks):  # write the files that the processes share
        load(task, options.data, "train"), load(task, options.data, "test"), uncut_model(task, options.data, 0)
    table = ResumableCsv(options.results / "runs.csv", COLUMNS, Run._fields)
    missing = partial(missing_runs, options.tasks, options.sides, table)
    for run in table.complete(missing, partial(train, folder=options.data), options.processes):
        print(run, flush=True)


if __name__ == "__main__":
    main()
