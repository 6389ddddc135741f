"""Tune and train the baselines: one rank, and all-reduce computed in one model. It skips the runs that are done."""

from __future__ import annotations

import argparse
import itertools
import logging
import math
import sys
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[3]))

import torch

from experiments._shared.tuning import climb
from experiments.methods.many_ranks.plan import AUTO_TASK, FIRST_RATES, LOOKAHEAD, STEPS, Results, Run
from experiments.methods.many_ranks.tasks import load_splits
from experiments.methods.many_ranks.training import train_baseline

MAIN_RANKS = 16
"""These ranks have the closest comparison, so they get a finer search, and a curve."""


def validation_loss(run: Run, data: Path, results: Results) -> float:
    """Return a run's validation loss, after training it if it is missing."""
    if not results.find(**run._asdict()):
        splits, start = load_splits(data, run.task), time.process_time()
        results.add(run, train_baseline(run, splits) | {"cpu_s": time.process_time() - start})
    return float(results.find(**run._asdict())[0]["valid_loss"])


def tune_rate(run: Run, data: Path, results: Results) -> None:
    """Climb to the best rate in factors of 2, and for the main ranks from there in factors of 1.4."""
    grid = [float(f"{run.rate * 2 ** (power / 2):.2g}") for power in range(-12, 13)]

    def score(rate: float) -> float:
        return math.exp(-validation_loss(run._replace(rate=rate), data, results))

    best = climb(grid[::2], run.rate, score)
    if run.ranks == MAIN_RANKS:
        climb(grid, best, score)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="the folder with the data sets")
    parser.add_argument("--tasks", nargs="+", choices=FIRST_RATES, default=list(FIRST_RATES))
    parser.add_argument("--ranks", nargs="+", type=int, default=[1, 4, 16, 64])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--steps", type=int, default=STEPS)
    parser.add_argument("--results", type=Path, default=Path(__file__).parent / "results")
    options = parser.parse_args()
    torch.set_num_threads(1)
    logging.getLogger("structlearn").setLevel(logging.WARNING)
    results = Results(options.results)
    for ranks, task in itertools.product(options.ranks, options.tasks):
        first = Run(task, ranks, FIRST_RATES[task], steps=options.steps)
        tune_rate(first, options.data, results)
        if task != AUTO_TASK:
            tune_rate(first._replace(lookahead=LOOKAHEAD), options.data, results)
        runs = [
            results.best_baseline(task, ranks, first.steps),
            results.best_baseline(task, ranks, first.steps, lookahead=0),
        ]
        if task == AUTO_TASK:
            runs.append(first._replace(rate=1.0))
        if ranks == MAIN_RANKS and first.steps == STEPS:
            runs.append(runs[0]._replace(slow=True))
        for run, seed in itertools.product(runs, options.seeds):
            validation_loss(run._replace(seed=seed), options.data, results)


if __name__ == "__main__":
    main()
