"""Measure what `auto` adds to a run with a fixed strength. The two runs take turns, epoch by epoch."""

import argparse
import time
from itertools import product
from pathlib import Path
from typing import Final

import torch
from run import EVALUATIONS, GRID_CENTERS, evaluate, prepare
from tasks import TASKS

from structlearn.analysis.resumable_csv import ResumableCsv

MEASURED_TASKS: Final = ("clutter", "noisy")
"""Their steps take 1 to 6 ms, so any cost of a step shows."""


def measure(folder: Path, name: str, regularizer: str) -> list[float]:
    """Return the CPU seconds of the run with a fixed strength, and of the one with `auto`."""
    task, seconds = TASKS[name], [0.0, 0.0]
    splits = task.splits(folder, 0)
    runs = [prepare(task, regularizer, each, splits.train) for each in (GRID_CENTERS[regularizer], "auto")]
    for epoch, side in product(range(-1, 2 * EVALUATIONS), (0, 1)):
        run, started = runs[side], time.process_time()
        assert run.active_optimizer is not None
        for indices in torch.randint(task.sizes[0], (task.steps // EVALUATIONS, task.batch_size)):
            run.loss(run.model.train()(splits.train[0][indices]), splits.train[1][indices]).backward()
            run.active_optimizer.step()
            run.active_optimizer.zero_grad()
        accuracy, loss = evaluate(run.model, splits.valid)
        run.end_epoch(accuracy, valid_loss=loss)
        seconds[side] += (time.process_time() - started) * (epoch >= 0)  # the first epoch compiles and allocates
    return seconds


def main() -> None:
    """Measure what the results lack."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="the folder of the data sets")
    parser.add_argument("--results", type=Path, default=Path(__file__).parent / "results")
    options = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    columns = ["task", "regularizer", "fixed_seconds", "auto_seconds", "ratio"]
    table = ResumableCsv(options.results / "overhead.csv", columns, columns[:2])
    for setting in product(MEASURED_TASKS, GRID_CENTERS):
        if not table.has(*setting):
            fixed, auto = measure(options.data, *setting)
            table.append(
                dict(zip(columns, [*setting, f"{fixed:.2f}", f"{auto:.2f}", f"{auto / fixed:.3f}"], strict=True))
            )


if __name__ == "__main__":
    main()
