"""Tune and train the sides in this process, and write their table. The runs that `runs.csv` has are skipped."""

import json
import tempfile
from pathlib import Path
from typing import Any, Final, NamedTuple

import pandas as pd
import torch
import yaml

from experiments.methods.fine_tuning import tasks
from experiments.methods.fine_tuning.tasks import Task
from structlearn.analysis.experiment import make_run_parser, publish_results
from structlearn.analysis.resumable_csv import ResumableCsv
from structlearn.hpc.callbacks.callback import CallbackContext
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.run import train_run
from structlearn.hpc.runtime.stop_signals import StopRequest

HERE: Final = Path(__file__).parent
SIDES: Final = {"adamw": "tuned AdamW", "muon": "tuned Muon", "auto": "auto"}
SEEDS: Final = (0, 1, 2)
SCORES: Final = ("valid_loss", "test_loss", "test_accuracy")
SCORES_FILE: Final = "scores.json"


class Run(NamedTuple):
    """The key of a row. `auto` has neither rate nor weight decay."""

    task: str
    side: str
    seed: int
    lr: float | None = None
    weight_decay: float | None = None


class KeepScores:
    """A callback that writes the scores of the latest evaluation."""

    def on_epoch_end(self, context: CallbackContext) -> None:
        """Replace those of the evaluation before."""
        (context.run_dir / SCORES_FILE).write_text(json.dumps({name: f"{context.scores[name]:.5g}" for name in SCORES}))


def side_keys(task: Task, run: Run) -> dict[str, Any]:
    """Return the sections of a configuration in which the sides differ."""
    if run.lr is None:
        return {"optimizer": {"name": "auto"}}
    tuned = {"lr": run.lr, "weight_decay": run.weight_decay, "decoupled": True}
    groups = [{"match": "head", "lr": run.lr * task.head_factor}]
    if run.side == "muon":
        groups.append({"name": "experiments._shared.muon:Muon", **task.matrices, **tuned})
    return {
        "optimizer": {"name": "adam", "decay": "weights", "clip_norm": 1.0, **tuned, "groups": groups},
        "schedule": {"name": "linear", "warmup_fraction": 0.05},
    }


def train(task: Task, run: Run, data: Path) -> dict[str, str]:
    """Return the scores of the last model. Unlike `structlearn.train`, this starts no new process."""
    with tempfile.TemporaryDirectory() as run_dir:
        config = {
            **side_keys(task, run),
            "run_dir": run_dir,
            "seed": run.seed,
            "steps": task.steps,
            "model": {"name": f"{tasks.__name__}:{task.model}"},
            "data": {"name": f"{tasks.__name__}:{task.data}", "folder": str(data), "batch_size": task.batch_size},
            "callbacks": ["experiments.methods.fine_tuning.run:KeepScores"],
            "evaluation": task.evaluation,
            "answer": "last",
            "compute": {"device": "cpu", "threads": 1},
        }
        train_run(resolve_config(config), SingleProcess(), StopRequest(), progress="none")
        return dict(json.loads(Path(run_dir, SCORES_FILE).read_text()))


def complete(name: str, task: Task, side: str, rows: ResumableCsv, data: Path) -> pd.DataFrame:
    """Tune a side by the validation loss of the first seed, and return the winner's scores for all seeds."""

    def scores(run: Run) -> dict[str, float]:
        if not rows.has(*run):
            print(run, flush=True)
            rows.append(run._asdict() | train(task, run, data))
        key = ["" if value is None else str(value) for value in run]
        (row,) = (row for row in rows if [row[field] for field in Run._fields] == key)
        return {score: float(row[score]) for score in SCORES}

    trials = [Run(name, side, SEEDS[0], *setting) for setting in task.trials.get(side, [[]])]
    winner = min(trials, key=lambda run: scores(run)["valid_loss"])
    return pd.DataFrame([scores(winner._replace(seed=seed)) for seed in SEEDS])


def main() -> None:
    parser = make_run_parser(__doc__, HERE)
    parser.add_argument("--data", type=Path, required=True, help="the folder DATA of experiments/README.md")
    options = parser.parse_args()
    torch.set_flush_denormal(True)  # they would slow some sides down
    rows = ResumableCsv(options.results / "runs.csv", [*Run._fields, *SCORES], Run._fields)
    table = []
    for name, settings in yaml.safe_load(options.file.read_text()).items():
        task = Task(**settings)
        for side, title in SIDES.items():
            final = complete(name, task, side, rows, options.data.resolve())
            accuracy, loss = 100 * final.test_accuracy, final.test_loss
            table.append({
                "task": task.title,
                "side": title,
                "test accuracy, %": f"{accuracy.mean():.1f} ± {accuracy.std():.1f}",
                "test loss": f"{loss.mean():.3f} ± {loss.std():.3f}",
            })  # fmt: skip
    publish_results({"table": pd.DataFrame(table)}, {}, options.results)


if __name__ == "__main__":
    main()
