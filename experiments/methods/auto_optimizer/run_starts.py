"""Tune AdamW and train `auto` from different starting weights. Each side has its own file, whose runs are skipped."""

import argparse
import sys
from pathlib import Path
from typing import Any, Final, NamedTuple

sys.path.append(str(Path(__file__).resolve().parents[3]))

from curves import final_merit
from run import set_up, stored_row, train
from sides import UNTUNED
from start_tasks import DEVELOPMENT, HEAD_SIZES
from tasks import ADAMW, LINEAR_DECAY, SEEDS, TRIALS, Workload
from unseen_tasks import UNSEEN

TASKS: Final = DEVELOPMENT | UNSEEN
WORKLOADS: Final[dict[str, Workload]] = {**TASKS, **HEAD_SIZES}
OPTIMIZERS: Final = {"auto": UNTUNED["auto"], "not_pretrained": UNTUNED["auto"] | {"pretrained": False}}
TASKS_OF_SIDE: Final = {
    "adamw": list(TASKS),
    "auto": list(WORKLOADS),
    "not_pretrained": ["continued"],
}


class Run(NamedTuple):
    """The key of a row. What a side or a task does not tune is empty."""

    task: str
    seed: int
    lr: float | str = ""
    head_lr: float | str = ""
    weight_decay: float | str = ""


def side_keys(side: str, run: Run) -> dict[str, Any]:
    """Return the optimizer of a run, and its schedule if it has one."""
    if side in OPTIMIZERS:
        return {"optimizer": OPTIMIZERS[side]}
    optimizer: dict[str, Any] = {**ADAMW, "lr": run.lr, "weight_decay": run.weight_decay}
    if run.head_lr:
        optimizer["groups"] = [{"match": "head", "lr": run.head_lr}]
    return {"optimizer": optimizer, "schedule": LINEAR_DECAY}


class Experiment:
    """The runs of all sides, each trained when it is first needed.

    Args:
        folder: The folder with the data sets.
        results: The folder with a file for each side.
    """

    def __init__(self, folder: Path, results: Path) -> None:
        self._folder, self._results = folder, results

    def complete(self, side: str, name: str, seeds: list[int]) -> None:
        """Train these seeds, after tuning if the side is AdamW."""
        run = self._tune(name) if side == "adamw" else Run(name, SEEDS[0])
        for seed in seeds:
            self._row(side, run._replace(seed=seed))

    def _tune(self, name: str) -> Run:
        """Return the best of AdamW's trials."""
        trials = [Run(name, SEEDS[0], lr, head_lr or "", decay) for lr, head_lr, decay in TRIALS["adamw"][name]]
        return max(trials, key=lambda run: final_merit(TASKS[name], self._row("adamw", run)))

    def _row(self, side: str, run: Run) -> dict[str, str]:
        def train_side() -> dict[str, str]:
            return train(WORKLOADS[run.task], side_keys(side, run), run.seed, self._folder)

        return stored_row(self._results / f"{side}.csv", run, train_side)


def main() -> None:
    """Run what is missing."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="the folder with the data sets")
    parser.add_argument("--results", type=Path, default=Path(__file__).parent / "results" / "starts")
    parser.add_argument("--tasks", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--sides", nargs="+", choices=TASKS_OF_SIDE, default=list(TASKS_OF_SIDE))
    parser.add_argument("--seeds", nargs="+", type=int, default=list(SEEDS))
    options = parser.parse_args()
    set_up()
    experiment = Experiment(options.data.resolve(), options.results)
    for side in options.sides:
        for name in options.tasks:
            if name in TASKS_OF_SIDE[side]:
                print(f"{side} on {name}", flush=True)
                experiment.complete(side, name, options.seeds)


if __name__ == "__main__":
    main()
