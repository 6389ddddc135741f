"""Check that no automatic strength loses more than a point under the default optimizer `auto`. It stores nothing."""

import argparse
import sys
from pathlib import Path
from typing import Final

import torch
from run import SEEDS, train
from tasks import TASKS

from structlearn import methods

REGULARIZERS: Final = ("shade", "dropout", "weight_decay", "l2", "l1")
MAX_LOSS: Final = 1.0
"""In points of test accuracy, against no regularizer."""


def accuracies(folder: Path, task: str, regularizer: str) -> torch.Tensor:
    """Return the mean test accuracies of the best and of the last model."""
    rows = [train(folder, task, regularizer, "auto", seed, methods.auto) for seed in SEEDS]
    return torch.tensor([[float(row["test_accuracy"]), float(row["last_test_accuracy"])] for row in rows]).mean(0)


def main() -> None:
    """Print the gains, and exit with 1 if one is too low."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="the folder of the data sets")
    with_auto = [name for name, task in TASKS.items() if task.lr is None]
    parser.add_argument("--tasks", nargs="+", choices=with_auto, default=["hundreds", "census"])
    parser.add_argument("--regularizers", nargs="+", choices=REGULARIZERS, default=REGULARIZERS)
    options = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    worst = 0.0
    for task in options.tasks:
        plain = accuracies(options.data, task, "none")
        for regularizer in options.regularizers:
            best, last = (accuracies(options.data, task, regularizer) - plain).tolist()
            print(f"{task}, {regularizer}: best model {best:+.2f}, last model {last:+.2f}", flush=True)
            worst = min(worst, best, last)
    if worst < -MAX_LOSS:
        sys.exit(f"an automatic strength lost {-worst:.2f} points")


if __name__ == "__main__":
    main()
