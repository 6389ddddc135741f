"""Make a random search with and without halving, for each seed, and keep what each has found after how many steps.

    python experiments/reproductions/others/halving/run.py [FILE.yaml]

A seed draws the settings, the samples and the initial weights. Finished runs are skipped.
"""

import runpy
import sys
from pathlib import Path

import pandas as pd

from structlearn.analysis import load
from structlearn.analysis.experiment import make_run_parser, save_measurements
from structlearn.jobs.sweep.state.attempts import read_attempts

sys.path.append(str(Path(__file__).resolve().parents[4]))

from experiments._shared.sweep import run_sweep

HERE = Path(__file__).parent
SEARCHES = {"halving": (), "random": ("--sweep.halving", "null")}
differences = runpy.run_path(str(HERE.parents[3] / "tests" / "support" / "identical.py"))["differences"]


def measured(folder: Path) -> tuple[pd.DataFrame, pd.DataFrame]:
    """Return a row for each run, and one for each epoch that was better than all that the sweep had trained before."""
    epochs = load(folder).epochs.astype({"run": str})
    starts = {run: [each for each in read_attempts(folder / run) if each.place] for run in epochs.run.unique()}
    epochs["steps"] = epochs.step // epochs.epoch
    epochs["began"] = [
        next(each.began for each in starts[run] if int(each.place.rpartition("-")[2]) >= epoch)
        for run, epoch in zip(epochs.run, epochs.epoch, strict=True)
    ]
    epochs = epochs.sort_values(["began", "epoch"]).fillna({"valid_accuracy": 0.0})
    epochs["spent"] = epochs.steps.cumsum()
    better = epochs.valid_accuracy > epochs.valid_accuracy.cummax().shift(fill_value=0.0)
    runs = epochs.groupby("run", sort=False).agg(
        epochs=("epoch", "max"), steps=("steps", "sum"), valid_accuracy=("valid_accuracy", "max")
    )
    runs["starts"] = [len(starts[run]) for run in runs.index]
    runs["seconds"] = [round(sum(each.ended - each.began for each in starts[run]), 2) for run in runs.index]
    return runs.reset_index(), epochs.loc[better, ["spent", "run", "epoch", "valid_accuracy", "test_accuracy"]]


def main() -> None:
    options = make_run_parser(__doc__, HERE)
    options.add_argument("--work", type=Path, default=Path("runs/halving"), help="where the sweeps' folders go")
    options.add_argument("--seeds", nargs="+", default=["0", "1", "2"])
    arguments = options.parse_args()
    all_runs, all_best = [], []
    for seed in arguments.seeds:
        folders = {search: arguments.work / f"{arguments.file.stem}-{search}-{seed}" for search in SEARCHES}
        for search, folder in folders.items():
            run_sweep(arguments.file, folder, "--seed", seed, "--sweep.seed", seed, *SEARCHES[search], hours=240)
        for search, folder in folders.items():
            runs, best = measured(folder)
            ended = runs.run[(runs.epochs == runs.epochs.max()) & (search == "halving")]
            runs["differences"] = runs.run.map(
                {run: len(differences(folder / run, folders["random"] / run)) for run in ended}
            )
            all_runs.append(runs.assign(seed=seed, search=search))
            all_best.append(best.assign(seed=seed, search=search))
    save_measurements({"runs": pd.concat(all_runs), "best": pd.concat(all_best)}, arguments.results)


if __name__ == "__main__":
    main()
