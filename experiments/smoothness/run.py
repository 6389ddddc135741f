"""Train the three networks on this machine, and keep what was measured along their gradients.

python experiments/smoothness/run.py [FILE.yaml] [--work DIR] [--results DIR]
"""

import runpy
from pathlib import Path

from structlearn.analysis import load
from structlearn.analysis.experiment import make_run_parser, save_measurements

HERE = Path(__file__).parent
make = runpy.run_path(str(HERE.parent / "sweep.py"))["make"]


def main() -> None:
    asked = make_run_parser(__doc__, HERE)
    asked.add_argument("--work", type=Path, default=Path("runs/smoothness"), help="the sweep's folder")
    given = asked.parse_args()
    make(given.file, given.work, 24.0)
    records = load(given.work)
    runs = records.runs.rename(columns={"config.seed": "seed"})
    runs["group"] = runs["config.model.norm"].map({"none": "plain", "batch": "BatchNorm"})
    runs.loc[runs["config.regularizers.0.name"].notna(), "group"] = "BatchNorm and noise"
    runs = runs.sort_values(["group", "seed"])
    rows = runs[["run", "group", "seed"]].merge(records.smoothness).drop(columns="run")
    save_measurements(
        {"runs": runs[["group", "seed", "train_loss", "test_accuracy"]], "smoothness": rows}, given.results
    )


if __name__ == "__main__":
    main()
