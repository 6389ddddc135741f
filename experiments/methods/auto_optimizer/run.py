"""Tune and train the sides on the tasks, in this process. Each side has its own file, whose runs are skipped."""

import argparse
import gc
import json
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

sys.path.append(str(Path(__file__).resolve().parents[3]))

from collections.abc import Callable

import torch
from curves import COLUMNS, CURVE_FILE, merit
from sides import SIDES, UNTUNED, muon_decay, muon_keys, recipe_keys
from tasks import SEEDS, TASKS, TRIALS, Setting, Workload

from structlearn.analysis.resumable_csv import ResumableCsv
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


def stored_row(file: Path, run: NamedTuple, train_curve: Callable[[], dict[str, str]]) -> dict[str, str]:
    """Return the row of a run, after training it if the file has none."""
    rows = ResumableCsv(file, [*run._fields, *COLUMNS, "seconds"], key=run._fields)
    if not rows.has(*run):
        print(*run, flush=True)
        start = time.process_time()
        rows.append(run._asdict() | train_curve() | {"seconds": f"{time.process_time() - start:.1f}"})
    return next(row for row in rows if all(row[name] == str(value) for name, value in run._asdict().items()))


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
        setting: tuple[float, ...] | None = ()
        if side == "published":
            setting = TASKS[name].published
        elif side == "recipe":
            setting = self.tune_recipe(name)
        elif side == "muon":
            rates = TRIALS[side][name]
            decay = muon_decay(TASKS[name], self.tune_recipe(name), rates[0])
            setting = self._best(side, name, [Setting(lr, decay) for lr in rates])
        if setting is not None:
            for seed in seeds:
                self._row(side, Run(name, seed, *setting))

    def tune_recipe(self, name: str) -> Setting:
        """Return the best of the recipe's trials."""
        return self._best("recipe", name, [Setting(*each) for each in TRIALS["recipe"][name]])

    def _best(self, side: str, name: str, trials: list[Setting]) -> Setting:
        return max(trials, key=lambda each: merit(TASKS[name], self._row(side, Run(name, SEEDS[0], *each))))

    def _row(self, side: str, run: Run) -> dict[str, str]:
        return stored_row(self._results / f"{side}.csv", run, lambda: self._train(side, run))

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
