"""Prune two pretrained transformers on every side, with three seeds. It resumes, and skips what is done."""

import argparse
import statistics
import time
from collections.abc import Generator, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import sides
import torch
from peer import train_with_torch_pruning
from tasks import TASKS, Task, arguments, full_model, full_quality, load, quality, save
from torch import Tensor, nn

from structlearn import methods
from structlearn.analysis.resumable_csv import ResumableCsv

SEEDS: Final = (0, 1, 2)
RATES: Final = (3e-5, 1e-4, 3e-4, 1e-3, 3e-3)
CHOICES: Final[dict[str, tuple[tuple[str, str], ...]]] = {
    "budget": (),
    "drop_layers": (("first", "spaced"),),
    "torch_pruning": (("taylor", "magnitude"), ("inner", "width"), ("gradual", "once")),
}
"""The sides that are tuned, and the alternatives for each word of their recipes."""
SIDES: Final = (*CHOICES, "budget_uniform", "budget_without_teacher")
LAYER_COUNTS: Final = {("minilm", 0.5): (3,), ("minilm", 0.25): (2, 1), ("distilgpt2", 0.5): (3, 2)}
"""The numbers of layers that meet a budget, or else the nearest ones above and below it."""
UNIFORM_BUDGET: Final = 0.5
LATENCY_TOKENS: Final = 256
LATENCY_ROUNDS: Final = 5
RESULTS: Final = Path(__file__).parent / "results"


class Run(NamedTuple):
    """One training."""

    task: str
    side: str
    recipe: str
    budget: float
    layers: int
    """The number of layers that `drop_layers` keeps; 0 on the other sides."""
    lr: float
    steps: int
    seed: int

    def at(self, budget: float) -> list[Run]:
        """Return the runs with these settings for a budget."""
        counts = LAYER_COUNTS[self.task, budget] if self.side == "drop_layers" else (0,)
        return [self._replace(budget=budget, layers=count) for count in counts]

    @property
    def is_for_tuning(self) -> bool:
        """Whether it is also evaluated on the validation samples."""
        return self.side in CHOICES and self.seed == SEEDS[0] and self == self.at(TASKS[self.task].budgets[0])[0]


COLUMNS: Final = (
    *Run._fields, "valid", "test", "flops", "latency", "parameters", "training_flops", "widths", "cpu_seconds",
)  # fmt: skip


def train_side(run: Run, training: sides.Training) -> sides.Trained:
    """Train as the run's side does."""
    if run.side == "drop_layers":
        return sides.train_with_fewer_layers(training, run.recipe, run.layers)
    if run.side == "torch_pruning":
        return train_with_torch_pruning(training, run.budget, *run.recipe.split())
    distill = False if run.side == "budget_without_teacher" else None
    method = methods.budget(flops=run.budget, uniform=run.side == "budget_uniform", distill=distill)
    return sides.train_with_method(training, method)


@torch.no_grad()
def latency(model: nn.Module, full: nn.Module, inputs: dict[str, Tensor]) -> float:
    """Return the CPU time of a forward pass as a fraction of the full model's, from passes that alternate."""

    def seconds(timed: nn.Module) -> float:
        start = time.process_time()
        timed(**inputs)
        return time.process_time() - start

    return statistics.median(seconds(model) / seconds(full) for _ in range(LATENCY_ROUNDS))


def widths(task: Task, model: Any) -> str:
    """Return the model's width, and for each layer the channels of its heads and its hidden units."""
    ends = ("attn.c_proj", "mlp.c_proj") if task.is_language_model else ("attention.output.dense", "output.dense")
    width = model.get_input_embeddings().weight.shape[1]
    layers = model.get_submodule(task.layers)
    inner = ["/".join(str(each.get_submodule(end).weight.numel() // width) for end in ends) for each in layers]
    return " ".join([str(width), *inner])


def train(run: Run, folder: Path, saved: Path | None) -> dict[str, Any]:
    """Train and test one model, and return its row. FLOPs are fractions of the full model's."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    task = TASKS[run.task]
    samples, full = load(task, folder, "train"), full_model(task, folder)
    torch.manual_seed(run.seed)
    training = sides.Training(task, samples, full, run.steps, run.lr, run.seed)
    flops, start = training.flops(full), time.process_time()
    model, training_flops = train_side(run, training)
    seconds = time.process_time() - start
    if saved is not None and (run.side, run.seed) == ("budget_uniform", SEEDS[0]):
        save(task, model, folder, saved / task.name)
    timed = arguments(task, samples.tokens[: LATENCY_TOKENS // samples.tokens.shape[1]])
    return {
        **run._asdict(),
        "valid": quality(task, model, load(task, folder, "valid")) if run.is_for_tuning else None,
        "test": quality(task, model, load(task, folder, "test")),
        "flops": round(training.flops(model) / flops, 4),
        "latency": round(latency(model.eval(), full, timed), 3),
        "parameters": sum(each.numel() for each in model.parameters()),
        "training_flops": round(training_flops / (3 * flops * run.steps), 4),
        "widths": widths(task, model),
        "cpu_seconds": round(seconds, 1),
    }


def full_row(task: Task, folder: Path) -> dict[str, Any]:
    """Return the row of the full model."""
    model = full_model(task, folder)
    size = {"parameters": sum(each.numel() for each in model.parameters()), "widths": widths(task, model)}
    run = Run(task.name, "full", "", 1.0, 0, 0.0, 0, SEEDS[0])
    return {**run._asdict(), **full_quality(task, folder), "flops": 1.0, "latency": 1.0, **size}


def _better(runs: tuple[Run, Run], table: ResumableCsv) -> Generator[Run, None, Run | None]:
    """Yield two runs, and return the one that is better on the validation samples; None while one is missing."""
    yield from runs
    scores = {tuple(row[name] for name in Run._fields): row["valid"] for row in table}
    found = {run: scores.get(tuple(map(str, run)), "") for run in runs}
    best = min if TASKS[runs[0].task].is_language_model else max
    return best(runs, key=lambda run: float(found[run])) if all(found.values()) else None


def tune(task: Task, side: str, table: ResumableCsv) -> Generator[Run, None, Run | None]:
    """Yield the runs that tune a side, as far as they are known, and return the best once all are done.

    The words of the recipe are chosen one after the other. Then the next higher rate is tried, and then the other
    neighbor of the better one.
    """
    recipe = " ".join(first for first, _ in CHOICES[side])
    best = Run(task.name, side, recipe, 1.0, 0, task.first_lr, task.steps, SEEDS[0]).at(task.budgets[0])[0]
    for first, second in CHOICES[side]:
        if (
            found := (yield from _better((best, best._replace(recipe=best.recipe.replace(first, second))), table))
        ) is None:
            return None
        best = found
    index = RATES.index(task.first_lr)
    if (found := (yield from _better((best, best._replace(lr=RATES[index + 1])), table))) is None:
        return None
    return (yield from _better((found, found._replace(lr=RATES[index - 1 if found == best else index + 2])), table))


def runs_of_side(task: Task, side: str, table: ResumableCsv) -> Iterator[Run]:
    """Yield the runs of a tuned side, as far as their settings are known. Those of `budget` include its variants."""
    if (best := (yield from tune(task, side, table))) is None:
        return
    for seed in SEEDS:
        for budget in task.budgets:
            yield from best._replace(seed=seed).at(budget)
        if side == "budget":
            yield best._replace(side="budget_uniform", budget=UNIFORM_BUDGET, seed=seed)
    if side == "budget":
        yield best._replace(side="budget_without_teacher")


def missing_runs(names: list[str], wanted: list[str], table: ResumableCsv) -> list[Run]:
    """Return the runs that can start now, seed by seed; those without a teacher come last."""
    runs = dict.fromkeys(run for name in names for side in CHOICES for run in runs_of_side(TASKS[name], side, table))
    missing = [run for run in runs if run.side in wanted and not table.has(*run)]
    return sorted(missing, key=lambda run: (run.side == "budget_without_teacher", run.seed))


def main() -> None:
    """Run what is missing."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="the folder with the data sets")
    parser.add_argument("--results", type=Path, default=RESULTS)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=list(SIDES), help="variants need `budget`'s runs")
    parser.add_argument("--processes", type=int, default=2)
    parser.add_argument("--save", type=Path, help="a folder for the models of `budget_uniform` with the first seed")
    options = parser.parse_args()
    table = ResumableCsv(options.results / "runs.csv", COLUMNS, Run._fields)
    for name in options.tasks:  # this also writes the files that the processes share
        table.append(full_row(TASKS[name], options.data))
    missing = partial(missing_runs, options.tasks, options.sides, table)
    for run in table.complete(missing, partial(train, folder=options.data, saved=options.save), options.processes):
        print(run, flush=True)


if __name__ == "__main__":
    main()
