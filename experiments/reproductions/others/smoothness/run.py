"""Train the three networks on this machine, and keep what was measured along their gradients.

python experiments/reproductions/others/smoothness/run.py [FILE.yaml] [--work DIR] [--results DIR]
"""

import sys
from pathlib import Path

from structlearn.analysis import load
from structlearn.analysis.experiment import make_run_parser, save_measurements

sys.path.append(str(Path(__file__).resolve().parents[4]))

from experiments._shared.sweep import run_sweep

HERE = Path(__file__).parent


def main() -> None:
    options = make_run_parser(__doc__, HERE)
    options.add_argument("--work", type=Path, default=Path("runs/smoothness"), help="the sweep's folder")
    arguments = options.parse_args()
    run_sweep(arguments.file, arguments.work)
    records = load(arguments.work)
    runs = records.runs.rename(columns={"config.seed": "seed"})
    runs["group"] = runs["config.model.norm"].map({"none": "plain", "batch": "BatchNorm"})
    runs.loc[runs["config.regularizers.0.name"].notna(), "group"] = "BatchNorm and noise"
    runs = runs.sort_values(["group", "seed"])
    rows = runs[["run", "group", "seed"]].merge(records.smoothness).drop(columns="run")
    save_measurements(
        {"runs": runs[["group", "seed", "train_loss", "test_accuracy"]], "smoothness": rows}, arguments.results
    )


if __name__ == "__main__":
    main()
