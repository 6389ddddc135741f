"""Tune and train the baselines: one rank, and all-reduce computed in one model. It skips the runs that are done."""

import argparse
import itertools
import logging
import sys
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[3]))

import torch

from experiments.methods.many_ranks.plan import AUTO_TASK, STEPS, Results, Run
from experiments.methods.many_ranks.tasks import load_splits
from experiments.methods.many_ranks.training import train_baseline
from structlearn.hpc.config.yaml_io import load_yaml

TRIALS = load_yaml(Path(__file__).with_name("trials.yaml"))
MAIN_RANKS = 16
"""These ranks have the closest comparison, so they get a finer search, and a curve."""


def train_if_missing(run: Run, data: Path, results: Results) -> None:
    """Train and store a run, unless it is stored."""
    if not results.find(**run._asdict()):
        splits, start = load_splits(data, run.task), time.process_time()
        results.add(run, train_baseline(run, splits) | {"cpu_s": time.process_time() - start})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="the folder with the data sets")
    parser.add_argument("--tasks", nargs="+", choices=TRIALS, default=list(TRIALS))
    parser.add_argument("--ranks", nargs="+", type=int, default=[1, 4, 16, 64])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--steps", type=int, default=STEPS)
    parser.add_argument("--results", type=Path, default=Path(__file__).parent / "results")
    options = parser.parse_args()
    torch.set_num_threads(1)
    logging.getLogger("structlearn").setLevel(logging.WARNING)
    results = Results(options.results)
    for ranks, task in itertools.product(options.ranks, options.tasks):
        searches = [each for each in TRIALS[task] if (each["ranks"], each["steps"]) == (ranks, options.steps)]
        if not searches:
            parser.error(f"trials.yaml has no rates for {task} with {ranks} ranks and {options.steps} steps; add them")
        untuned = Run(task, ranks, 1.0, steps=options.steps)
        for search in searches:
            for rate in search["rates"]:
                train_if_missing(untuned._replace(rate=rate, lookahead=search["lookahead"]), options.data, results)
        runs = [
            results.best_baseline(task, ranks, untuned.steps),
            results.best_baseline(task, ranks, untuned.steps, lookahead=0),
        ]
        if task == AUTO_TASK:
            runs.append(untuned)
        if ranks == MAIN_RANKS and untuned.steps == STEPS:
            runs.append(runs[0]._replace(slow=True))
        for run, seed in itertools.product(runs, options.seeds):
            train_if_missing(run._replace(seed=seed), options.data, results)


if __name__ == "__main__":
    main()
