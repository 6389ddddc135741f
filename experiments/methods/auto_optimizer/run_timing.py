"""Time the tuned recipe and `auto` in turns, on a quiet machine, after ``run.py`` has tuned the recipes.

Each task has its own file in RESULTS/timing, so processes with different tasks can run side by side. A turn that a file
has is skipped. Delete the files to measure on another machine.
"""

import argparse
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[3]))

from curves import final_score, read_curve
from run import Experiment, set_up, train
from sides import UNTUNED, recipe_keys
from tasks import SEEDS, TASKS, Task
from timing import COLUMNS, PLANS, TimeStretch

from structlearn.analysis.resumable_csv import ResumableCsv

WARMUP_STEPS = 2


def time_run(task: Task, keys: dict[str, Any], seed: int, steps: int, folder: Path) -> dict[str, str]:
    """Take the first steps of a run, and return their times. A whole run has its evaluations, and a final score."""
    if steps == task.steps:
        row = train(task, keys, seed, folder)
        score = final_score(task, read_curve(task, row))
        return {"step": row["step"], "train_seconds": row["train_seconds"], "score": f"{score:.5g}"}
    recorder = {"name": "timing:TimeStretch", "steps": steps}
    TimeStretch.stop.requested = False
    return train(replace(task, evaluations=1), keys, seed, folder, recorder=recorder, stop=TimeStretch.stop)


def time_task(name: str, folder: Path, results: Path) -> None:
    """Run a task's missing turns. Both sides of a turn are stored together, so they are always from one machine."""
    task, plan = TASKS[name], PLANS[name]
    stored = ResumableCsv(results / "timing" / f"{name}.csv", COLUMNS, key=("side", "seed"))
    setting = Experiment(folder, results).tune_recipe(name)
    sides = {"recipe": recipe_keys(task, setting), "auto": {"optimizer": UNTUNED["auto"]}}
    seeds = [seed for seed in SEEDS[: plan.seeds] if not stored.has("auto", seed)]
    if seeds:  # the first steps in a process import modules and choose kernels
        for keys in sides.values():
            time_run(task, keys, seeds[0], WARMUP_STEPS, folder)
    for seed in seeds:
        rows = []
        for side in reversed(sides) if seed % 2 else sides:
            times = time_run(task, sides[side], seed, plan.steps, folder)
            rows.append({"side": side, "seed": seed, **times})
            print(f"{name}, seed {seed}, {side}: {times['train_seconds'].split()[-1]} s", flush=True)
        stored.append(*rows)


def main() -> None:
    """Time what is missing."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="the folder with the data sets")
    parser.add_argument("--results", type=Path, default=Path(__file__).parent / "results")
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    options = parser.parse_args()
    set_up()
    for name in options.tasks:
        time_task(name, options.data.resolve(), options.results)


if __name__ == "__main__":
    main()
