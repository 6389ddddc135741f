"""Read the sweeps' folders, compare the preempted searches with the undisturbed ones, and write `results`."""

import json
import re
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import sweeps
import torch

from structlearn import analysis
from structlearn.analysis.experiment import save_measurements
from structlearn.hpc.config import yaml_io
from structlearn.hpc.script.checkpoints import load_checkpoint
from structlearn.hpc.script.ranks import ScriptRanks
from structlearn.jobs.sweep.state.attempts import read_attempts

SCRIPTS = ("plain", "with_lightning")
SEARCHES = tuple(f"{script}-{kind}" for script in SCRIPTS for kind in ("undisturbed", "preempted"))
HYDRA_PARTS = ("hydra", "hydra-resuming")
NOT_COMPARED = re.compile(r"/structlearn job/(log|rng/random|rng/numpy)/")
"""In a checkpoint: the position in the log, and two generators that plain.py neither seeds nor uses."""


def run_folders(work: Path, part: str) -> dict[str, Path]:
    """Return the folders of a search's runs by their settings."""
    configs = work.glob(f"{part}/runs/*/*/config.yaml")
    return dict(sorted(("lr={lr} dropout={dropout}".format_map(yaml_io.load_yaml(c)), c.parent) for c in configs))


def hydra_logs(work: Path, part: str) -> dict[str, Path]:
    """Return the output files of a Hydra sweep by their settings."""
    overrides = sorted(work.glob(f"{part}/runs/hydra/*/.hydra/config.yaml"))
    settings = ("lr={lr} dropout={dropout}".format_map(yaml_io.load_yaml(each)) for each in overrides)
    return dict(zip(settings, sweeps.hydra_logs(work / part), strict=True))


def starts_table(work: Path) -> pd.DataFrame:
    """Return a row for each start of each run: the epochs that it trained, and how it ended."""
    rows = []
    for part in SEARCHES:
        for setting, folder in run_folders(work, part).items():
            for epochs, attempt in zip(sweeps.our_epochs(folder), read_attempts(folder), strict=True):
                rows.append((part, setting, min(epochs, default=0), max(epochs, default=0), len(epochs), attempt.how))
    for part in HYDRA_PARTS:
        for setting, log in hydra_logs(work, part).items():
            texts = log.read_text().split(sweeps.HYDRA_START)[1:]
            for epochs, text in zip(sweeps.hydra_epochs(log), texts, strict=True):
                how = "done" if "Job completed successfully" in text else "stopped" if "Requeued" in text else "killed"
                rows.append((part, setting, min(epochs, default=0), max(epochs, default=0), len(epochs), how))
    return pd.DataFrame(rows, columns=["part", "setting", "first", "last", "trained", "how"])


def flatten_checkpoint(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield each value of a nested state with its path; arrays and tensors as their bytes."""
    if isinstance(value, Mapping | list | tuple):
        for key, each in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from flatten_checkpoint(each, f"{path}/{key}")
    elif not NOT_COMPARED.match(f"{path}/"):
        yield path, np.asarray(value).tobytes() if isinstance(value, torch.Tensor | np.ndarray) else value


def compare_runs(calm: Path, preempted: Path) -> dict[str, Any]:
    """Compare the epochs that both runs have, and their last checkpoints if they have come equally far."""
    first, second = (analysis.load(each).epochs.drop(columns=["run", "seconds"]) for each in (calm, preempted))
    common = min(len(first), len(second))
    states = [dict(flatten_checkpoint(load_checkpoint(each, ScriptRanks(each)))) for each in (calm, preempted)]
    return {
        "undisturbed": len(first),
        "preempted": len(second),
        "records_equal": first.head(common).equals(second.head(common)),
        "checkpoint_values": len(states[0]),
        "checkpoints_equal": states[0] == states[1],
    }


def printed_losses(log: Path) -> dict[int, str]:
    """Return the last validation loss that was printed for each epoch."""
    return {int(epoch): loss for epoch, loss in re.findall(r"epoch (\d+): validation loss (\S+),", log.read_text())}


def hydra_table(work: Path) -> pd.DataFrame:
    """Return each Hydra run's last loss, and whether it has printed the losses that plain.py has under structlearn."""
    rows, ours = [], run_folders(work, "plain-preempted")
    for part in HYDRA_PARTS:
        for setting, log in hydra_logs(work, part).items():
            theirs, own = printed_losses(log), printed_losses(ours[setting] / "logs" / "output.log")
            rows.append((part, setting, float(theirs[max(theirs)]), len(own), own.items() <= theirs.items()))
    return pd.DataFrame(rows, columns=["part", "setting", "valid_loss", "compared_epochs", "losses_equal"])


def lines_table() -> pd.DataFrame:
    """Count the marked lines of each script, and the lines of its sweep file."""

    def count(path: Path, pattern: str = ".") -> int:
        return sum(bool(re.search(pattern, line)) for line in path.read_text().splitlines())

    rows = [
        (f"{name}-preempted", count(sweeps.EXAMPLES / f"{name}.py", "# added$"), count(sweeps.HERE / f"{name}.yaml"))
        for name in SCRIPTS
    ]
    hydra = sweeps.HERE / "with_hydra"
    for part, marks in zip(HYDRA_PARTS, ("# added(?! to)", "# (added|changed)"), strict=True):
        rows.append((part, count(hydra / "train.py", marks), count(hydra / "config.yaml")))
    return pd.DataFrame(rows, columns=["part", "script", "sweep_file"])


def write_results(work: Path, results: Path) -> None:
    """Write the measurements that figure.py reads."""
    runs = []
    for script in SCRIPTS:
        calm, preempted = (run_folders(work, f"{script}-{kind}") for kind in ("undisturbed", "preempted"))
        runs += [{"script": script, "setting": name} | compare_runs(calm[name], preempted[name]) for name in calm]
    winners = [
        {"part": part} | json.loads((work / part / "status.json").read_text())["halving"]["best"] for part in SEARCHES
    ]
    frames = {
        "starts": starts_table(work),
        "runs": pd.DataFrame(runs),
        "winners": pd.DataFrame(winners),
        "hydra_runs": hydra_table(work),
        "lines": lines_table(),
        "submits": pd.read_csv(work / "submit" / "times.csv", sep=";"),
    }
    save_measurements(frames, results)
    for script in SCRIPTS:
        shutil.copy(work / f"{script}-preempted" / "status.txt", results / f"status-{script}.txt")
