"""Train the networks on this machine, and measure their landscapes. A restart resumes.

python experiments/reproductions/others/landscapes/run.py
    [FILE.yaml] [--work DIR] [--results DIR] [--only depths batches seeds] [--ranks N]
"""

import json
import shutil
import subprocess
import sys
from collections.abc import Mapping
from itertools import product
from pathlib import Path
from typing import Any

import pandas as pd
import yaml

from structlearn.analysis.experiment import make_run_parser, save_measurements

HERE = Path(__file__).resolve().parent
Values = Mapping[str, Any]
DAY_S = 24 * 3600


def over(values: Values, others: Values) -> dict[str, Any]:
    """Return a configuration with the keys of another put over its own."""
    inner = {key: over(values[key], each) for key, each in others.items() if isinstance(values.get(key), dict)}
    return {**values, **others, **inner}


class Work:
    """The runs in a folder, and the folder for their results."""

    def __init__(self, folder: Path, results: Path, common: Values, ranks: int) -> None:
        self.folder, self.results, self.common, self.ranks = folder.resolve(), results, common, ranks
        self.folder.mkdir(parents=True, exist_ok=True)
        results.mkdir(parents=True, exist_ok=True)
        shutil.copy(HERE / "residual.py", self.folder)  # commands start there, so that results name runs briefly

    def command(self, *words: str) -> dict[str, Any]:
        """Return what a command of structlearn prints as JSON."""
        line = [sys.executable, "-m", "structlearn.jobs", *words, "--json"]
        done = subprocess.run(line, cwd=self.folder, stdout=subprocess.PIPE, check=True, timeout=7 * DAY_S)
        return dict(json.loads(done.stdout))

    def train(self, name: str, values: Values) -> dict[str, Any]:
        """Train a run, and return its row."""
        (self.folder / f"{name}.yaml").write_text(yaml.safe_dump(over(self.common, values) | {"run_dir": name}))
        found = self.command("train", f"{name}.yaml", "--progress", "plain")
        return {"run": name, "test_error": 1 - found["test_accuracy"]}

    def measure(self, name: str, runs: list[str], options: Values, *flags: str) -> None:
        """Measure a landscape, and keep its file under a name."""
        words = [runs[0], *(f"--with={run}" for run in runs[1:]), *(f"--{key}={each}" for key, each in options.items())]
        found = self.command("landscape", *words, *flags, f"--ranks={self.ranks}")
        shutil.copy(self.folder / found["file"], self.results / f"{name}.h5")


def depths(work: Work, setting: Values) -> list[dict[str, Any]]:
    rows = []
    for shortcuts, depth in product((True, False), setting["depths"]):
        name, model = f"{'shortcuts' if shortcuts else 'plain'}-{depth}", {"depth": depth, "shortcuts": shortcuts}
        rows.append(work.train(name, {"model": model}) | model)
        work.measure(name, [name], setting["landscape"])
    return rows


def batches(work: Work, setting: Values) -> list[dict[str, Any]]:
    rows = []
    for decay in setting["weight_decays"]:
        names = [f"batch-{size}-decay-{decay:g}" for size in setting["batch_sizes"]]
        for name, size in zip(names, setting["batch_sizes"], strict=True):
            values = over(setting["run"], {"data": {"batch_size": size}, "optimizer": {"weight_decay": decay}})
            rows.append(work.train(name, values) | {"batch_size": size, "weight_decay": decay})
            work.measure(name, [name], setting["landscape"])
        work.measure(f"line-decay-{decay:g}", names, setting["line"])
    return rows


def seeds(work: Work, setting: Values) -> list[dict[str, Any]]:
    names = [f"shortcuts-{work.common['model']['depth']}", "seed-1"]
    rows = [work.train(name, {"seed": seed}) for seed, name in enumerate(names)]
    work.measure("path", names, setting["path"], "--bend")
    return rows


PARTS = {"depths": depths, "batches": batches, "seeds": seeds}


def main() -> None:
    asked = make_run_parser(__doc__, HERE)
    asked.add_argument("--work", type=Path, default=Path("runs/landscapes"), help="where the runs' folders go")
    asked.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS))
    asked.add_argument("--ranks", type=int, default=1, help="ranks that share the points of a landscape")
    given = asked.parse_args()
    setting = yaml.safe_load(given.file.read_text())
    work = Work(given.work, given.results, setting["common"], given.ranks)
    for name in given.only:
        save_measurements({name: pd.DataFrame(PARTS[name](work, setting[name]))}, given.results)


if __name__ == "__main__":
    main()
