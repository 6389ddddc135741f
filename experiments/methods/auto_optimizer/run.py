"""Tune and train the sides on the tasks, in this process. Each side has its own file, whose runs are skipped."""

from __future__ import annotations

import argparse
import gc
import json
import sys
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

sys.path.append(str(Path(__file__).resolve().parents[3]))

import torch
from curves import COLUMNS, CURVE_FILE, merit
from sides import SIDES, UNTUNED, muon_decay, muon_keys, recipe_keys
from tasks import CHANGED_BY_RULE_3, SEEDS, TASKS, Setting, Workload

from experiments._shared.tuning import StoredRuns, climb
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.run import train_run
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.startup.process_setup import keep_freed_memory


class Run(NamedTuple):
    """The key of a row. Untuned sides have neither rate nor decay."""

    task: str
    seed: int
    lr: float | str = ""
    weight_decay: float | str = ""


def train(
    task: Workload,
    keys: dict[str, Any],
    seed: int,
    folder: Path,
    *,
    recorder: str | dict[str, Any] = "curves:RecordCurve",
    stop: StopRequest | None = None,
) -> dict[str, str]:
    """Train with a side's keys, and return the curve. Unlike `structlearn.train`, this starts no new process."""
    config: dict[str, Any] = {
        **keys,
        "seed": seed,
        "steps": task.steps,
        "task": {"name": task.objective} if task.objective else None,
        "callbacks": [*keys.get("callbacks", []), recorder],
        "evaluation": {"every_steps": task.steps // task.evaluations, "batch_size": task.evaluation_batch},
        "answer": "last",
        "checkpoint": {"every_epochs": task.evaluations},
        "compute": {"device": "cpu", "threads": 1},
    }
    for name, section in (("model", task.model), ("data", task.data)):
        config[name] = section | {"folder": str(folder)} if "folder" in section else section
    gc.collect()  # or this run would pay for freeing the previous one
    with tempfile.TemporaryDirectory() as run_dir:
        train_run(
            resolve_config(config | {"run_dir": run_dir}), SingleProcess(), stop or StopRequest(), progress="none"
        )
        return dict(json.loads(Path(run_dir, CURVE_FILE).read_text()))


class Experiment:
    """The runs of all sides, each trained when it is first needed.

    Args:
        folder: The folder with the data sets.
        results: The folder with a file for each side.
    """

    def __init__(self, folder: Path, results: Path) -> None:
        self._folder, self._results = folder, results

    def complete(self, side: str, name: str, seeds: list[int]) -> None:
        """Tune a side on a task if it is a tuned one, and train these seeds."""
        if side == "auto" and name not in CHANGED_BY_RULE_3:
            side = "rule2"
        setting: tuple[float, ...] | None = ()
        if side == "published":
            setting = TASKS[name].published
        elif side == "recipe":
            setting = self.tune_recipe(name)
        elif side == "muon":
            decay = muon_decay(TASKS[name], self.tune_recipe(name))
            setting = self._climb(side, name, Setting(TASKS[name].muon_lr, decay), "lr")
        if setting is not None:
            for seed in seeds:
                self._row(side, Run(name, seed, *setting))

    def tune_recipe(self, name: str) -> Setting:
        """Climb the rate and the decay in turn, until neither changes."""
        setting = TASKS[name].start
        while True:
            with_best_lr = self._climb("recipe", name, setting, "lr")
            setting = self._climb("recipe", name, with_best_lr, "weight_decay")
            if setting == with_best_lr or TASKS[name].is_costly:
                return setting

    def _climb(self, side: str, name: str, start: Setting, field: str) -> Setting:
        task = TASKS[name]
        first_lr = task.muon_lr if side == "muon" else task.start.lr
        rates = [float(f"{first_lr * task.lr_factor**power:.4g}") for power in range(-6, 7)]

        def score(value: float) -> float:
            return merit(task, self._row(side, Run(name, SEEDS[0], *start._replace(**{field: value}))))

        best = climb(rates if field == "lr" else task.decays, getattr(start, field), score)
        return start._replace(**{field: best})

    def _row(self, side: str, run: Run) -> dict[str, str]:
        stored = StoredRuns(self._results / f"{side}.csv", Run._fields, COLUMNS, lambda run: self._train(side, run))
        return stored.row(run)

    def _train(self, side: str, run: Run) -> dict[str, str]:
        task = TASKS[run.task]
        if side in UNTUNED:
            return train(task, {"optimizer": UNTUNED[side]}, run.seed, self._folder)
        setting = Setting(float(run.lr), float(run.weight_decay))
        if side == "recipe" and setting == task.published:
            return self._row("published", run)
        keys = muon_keys(task, setting) if side == "muon" else recipe_keys(task, setting)
        return train(task, keys, run.seed, self._folder)


def set_up() -> None:
    """Set the allocator up as a rank does, and flush denormals, which would slow some sides down."""
    keep_freed_memory()
    torch.set_flush_denormal(True)


def main() -> None:
    """Run what is missing."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="the folder with the data sets")
    parser.add_argument("--results", type=Path, default=Path(__file__).parent / "results")
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=list(SIDES))
    parser.add_argument("--seeds", nargs="+", type=int, default=list(SEEDS))
    options = parser.parse_args()
    set_up()
    experiment = Experiment(options.data.resolve(), options.results)
    for side in options.sides:
        for name in options.tasks:
            print(f"{side} on {name}", flush=True)
            experiment.complete(side, name, options.seeds)


if __name__ == "__main__":
    main()
