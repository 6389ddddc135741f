"""Trains the tasks of one part of the suite with one optimizer and seed, and logs each score."""

import argparse
from collections.abc import Callable
from functools import partial
from typing import Final

import hard_tasks
import held_out_tasks
import known_tasks
import torch
from suite_loops import MakeOptimizer, Task
from torch import nn

import structlearn

PARTS: Final = {"known": known_tasks.TASKS, "hard": hard_tasks.TASKS, "held_out": held_out_tasks.TASKS}


def _adam(rate: float, model: nn.Module) -> torch.optim.Adam:
    return torch.optim.Adam([weight for weight in model.parameters() if weight.requires_grad], rate, fused=True)


OPTIMIZERS: Final[dict[str, Callable[[Task], MakeOptimizer]]] = {
    "adam": lambda _: partial(_adam, 0.001),
    "usual": lambda task: partial(_adam, task.usual_rate),
    "auto": lambda _: structlearn.optimizer,
}


def main() -> None:
    """Train what the command line names."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--part", choices=PARTS, required=True)
    parser.add_argument("--optimizer", choices=OPTIMIZERS, required=True)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    scores = {}
    for name, task in PARTS[options.part].items():
        torch.manual_seed(options.seed)
        scores[f"{name}_loss"] = task.train(OPTIMIZERS[options.optimizer](task))
    structlearn.job().log(**scores)


if __name__ == "__main__":
    main()
