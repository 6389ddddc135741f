"""Find the tickets of a sweep on this machine, then train the controls of every third level.

python experiments/lottery_tickets/run.py [FILE.yaml] [--work DIR] [--results DIR]
"""

import runpy
from pathlib import Path

import pandas as pd
import yaml

from structlearn.analysis import load
from structlearn.analysis.experiment import make_run_parser, save_measurements
from structlearn.analysis.plots.sparsity_levels import levels

HERE = Path(__file__).parent
EVERY = 3
make = runpy.run_path(str(HERE.parent / "sweep.py"))["make"]


def rows(folder: Path) -> pd.DataFrame:
    """Return the levels of a sweep's runs, with their seeds and what they are."""
    records = load(folder)
    runs = records.runs.filter(["run", "config.seed", "config.sparsity.control", "config.sparsity.file"])
    found = levels(records).merge(runs.rename(columns=lambda key: key.rpartition(".")[2]))
    if "file" in found:
        found["level"] = found.pop("file").str.extract(r"level-(\d+)").astype(int)
    return found


def main() -> None:
    asked = make_run_parser(__doc__, HERE)
    asked.add_argument("--work", type=Path, default=Path("runs/lottery_tickets"), help="where the sweeps' folders go")
    given = asked.parse_args()
    make(given.file, given.work / "tickets", 24.0)
    tickets = rows(given.work / "tickets")
    chosen = tickets[(tickets.level > 0) & (tickets.level % EVERY == 0)]
    files = [
        given.work / "tickets" / row.run / "masks" / f"level-{row.level:02d}.safetensors" for row in chosen.itertuples()
    ]
    sweep = {
        "zip": {"seed": chosen.seed.tolist(), "sparsity.file": [str(file) for file in files]},
        "grid": {"sparsity.control": ["reinitialise", "shuffle"]},
    }
    controls = given.work / "controls.yaml"
    controls.write_text(
        yaml.safe_dump(yaml.safe_load(given.file.read_text()) | {"sparsity": {"name": "mask"}, "sweep": sweep})
    )
    make(controls, given.work / "controls", 24.0)
    both = pd.concat([tickets.assign(control="none"), rows(given.work / "controls")])
    save_measurements({"levels": both.drop(columns="run").sort_values(["control", "seed", "level"])}, given.results)


if __name__ == "__main__":
    main()
