"""Find the tickets of a sweep on this machine, then train the controls of every third level.

python experiments/reproductions/others/lottery_tickets/run.py [FILE.yaml] [--work DIR] [--results DIR]
"""

import sys
from pathlib import Path

import pandas as pd
import yaml

from structlearn.analysis import load
from structlearn.analysis.experiment import make_run_parser, save_measurements
from structlearn.analysis.plots.sparsity_levels import levels

sys.path.append(str(Path(__file__).resolve().parents[4]))

from experiments._shared.sweep import run_sweep

HERE = Path(__file__).parent
EVERY = 3


def rows(folder: Path) -> pd.DataFrame:
    """Return the levels of a sweep's runs, with their seeds and what they are."""
    records = load(folder)
    runs = records.runs.filter(["run", "config.seed", "config.sparsity.control", "config.sparsity.file"])
    found = levels(records).merge(runs.rename(columns=lambda key: key.rpartition(".")[2]))
    if "file" in found:
        found["level"] = found.pop("file").str.extract(r"level-(\d+)").astype(int)
    return found


def main() -> None:
    options = make_run_parser(__doc__, HERE)
    options.add_argument("--work", type=Path, default=Path("runs/lottery_tickets"), help="where the sweeps' folders go")
    arguments = options.parse_args()
    run_sweep(arguments.file, arguments.work / "tickets")
    tickets = rows(arguments.work / "tickets")
    chosen = tickets[(tickets.level > 0) & (tickets.level % EVERY == 0)]
    files = [
        arguments.work / "tickets" / row.run / "masks" / f"level-{row.level:02d}.safetensors"
        for row in chosen.itertuples()
    ]
    sweep = {
        "zip": {"seed": chosen.seed.tolist(), "sparsity.file": [str(file) for file in files]},
        "grid": {"sparsity.control": ["reinitialise", "shuffle"]},
    }
    controls = arguments.work / "controls.yaml"
    controls.write_text(
        yaml.safe_dump(yaml.safe_load(arguments.file.read_text()) | {"sparsity": {"name": "mask"}, "sweep": sweep})
    )
    run_sweep(controls, arguments.work / "controls")
    both = pd.concat([tickets.assign(control="none"), rows(arguments.work / "controls")])
    save_measurements({"levels": both.drop(columns="run").sort_values(["control", "seed", "level"])}, arguments.results)


if __name__ == "__main__":
    main()
