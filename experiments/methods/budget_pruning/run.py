"""Train every task on every side, at two budgets and with three seeds. It skips the runs that a task's file has."""

import argparse
import sys
from itertools import product
from pathlib import Path
from typing import Any, Final

sys.path.append(str(Path(__file__).resolve().parents[3]))

import torch

from experiments.methods.budget_pruning import sides
from experiments.methods.budget_pruning.from_scratch import TASKS, load
from experiments.methods.budget_pruning.peer import RANKINGS, TIMINGS
from structlearn.analysis.resumable_csv import ResumableCsv
from structlearn.hpc.startup.process_setup import keep_freed_memory

SEEDS: Final = (0, 1, 2)
BUDGETS: Final = (0.1, 0.25)
"""Fractions of the uncut model's FLOPs. The first one, with the first seed, also chooses Torch-Pruning's recipe."""
KEY: Final = ("side", "recipe", "budget", "seed")
COLUMNS: Final = (*KEY, "valid_accuracy", "accuracy", "flops", "steps", "seconds", "widths")


class Experiment:
    """The runs of one task."""

    def __init__(self, name: str, folder: Path, results: Path) -> None:
        self._task = TASKS[name]
        self._samples = load(self._task, folder)
        self._rows = ResumableCsv(results / f"{name}.csv", COLUMNS, KEY)

    def _store(self, key: tuple[Any, ...], measured: dict[str, Any]) -> None:
        if not self._rows.has(*key):
            self._rows.append(dict.fromkeys(COLUMNS) | dict(zip(KEY, key, strict=True)) | measured)
            print(self._task.title, *key, *measured.values(), flush=True)

    def complete_budget(self) -> None:
        """Train `budget` beside the narrow model."""
        for seed, budget in product(SEEDS, BUDGETS):
            if not self._rows.has("budget", "", budget, seed):
                results = sides.train_budget_and_narrow(sides.Setting(self._task, *self._samples, budget, seed))
                for side, measured in results.items():
                    self._store((side, "", budget, seed), measured)

    def complete_peer(self) -> None:
        """Choose Torch-Pruning's best ranking and then its best timing, and train with them."""
        ranking = max(RANKINGS, key=lambda ranking: self._validate_peer(ranking, "once"))
        timing = max(TIMINGS, key=lambda timing: self._validate_peer(ranking, timing))
        for seed, budget in product(SEEDS, BUDGETS):
            self._validate_peer(ranking, timing, budget, seed)

    def _validate_peer(self, ranking: str, timing: str, budget: float = BUDGETS[0], seed: int = SEEDS[0]) -> float:
        key = ("torch_pruning", f"{ranking} {timing}", str(budget), str(seed))
        if not self._rows.has(*key):
            setting = sides.Setting(self._task, *self._samples, budget, seed)
            self._store(key, sides.train_with_torch_pruning(setting, ranking, timing))
        return next(float(row["valid_accuracy"]) for row in self._rows if tuple(row[name] for name in KEY) == key)


def main() -> None:
    """Run what is missing."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="the folder with the data sets")
    parser.add_argument("--results", type=Path, default=Path(__file__).parent / "results")
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    options = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    keep_freed_memory()
    for name in options.tasks:
        experiment = Experiment(name, options.data, options.results)
        experiment.complete_peer()
        experiment.complete_budget()


if __name__ == "__main__":
    main()
