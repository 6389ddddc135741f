"""What ``submit`` costs for a finished study, where it has nothing to do, beside ``status``.

    python -m benchmarks.sweeps.resubmit [--rounds 3]

The study has a climb, a variant that extends it, and one that starts from its models, at each point of a grid. Its
records are made up. Both are whole commands, and the times are their CPU seconds.
"""

import contextlib
import io
import json
import math
import os
import resource
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

import numpy as np

from structlearn.hpc.config.default_sets import latest_defaults_version
from structlearn.hpc.config.loading import config_to_yaml
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.files.record_file import RecordContents
from structlearn.jobs.sweep.file.defaults import save_defaults_version
from structlearn.jobs.sweep.file.expansion import load_sweep_source
from structlearn.jobs.sweep.planning.edits import Edits
from structlearn.jobs.sweep.planning.outdated_runs import CodeReview
from structlearn.jobs.sweep.planning.proposal import Proposal
from structlearn.jobs.sweep.planning.revision import Revision
from structlearn.jobs.sweep.search.proposed import Site

POINTS = (18, 179)
VARIANTS = {
    "Climb": {"tune": ["optimizer.lr"]},
    "Extends": {"extends": "Climb", "optimizer.momentum": 0.5},
    "Weights": {"model.weights": {"variant": "Climb"}, "tune": {"optimizer.lr": [0.01, 0.03, 0.1]}},
}


def write_result(config: Config) -> None:
    """Write the folder of a finished run, whose best rate is 0.1."""
    run_dir, loss = Path(config.run_dir), 1 + abs(math.log(config.optimizer.lr / 0.1))
    scores = {"valid_loss": loss, "valid_accuracy": 1 / loss, "test_accuracy": 1 / loss}
    run_dir.mkdir(exist_ok=True)
    (run_dir / "config.yaml").write_text(config_to_yaml(config))
    table = {name: np.array([value]) for name, value in {"epoch": 1, **scores}.items()}
    RecordContents({"schema_version": 1, "state": "done"}, {"epochs": table}).write(run_dir / "record.h5")
    checkpoint = run_dir / "checkpoints" / "step-000000001-epoch-00001"
    checkpoint.mkdir(parents=True, exist_ok=True)
    (checkpoint / "manifest.json").write_text(json.dumps({"manifest": {"files": {}}}))
    (run_dir / "status.json").write_text(json.dumps({"state": "done", "ended_by": "epochs", "epoch": 1, **scores}))


def finish_study(file: Path, points: int) -> int:
    """Write a study's file, and beside it the folder as it is at the end. Return the number of runs."""
    sweep = {"seeds": 5, "grid": {"model.widths": [[8 + point] for point in range(points)]}, "variants": VARIANTS}
    values = {"epochs": 1, "model": {"name": "mlp"}, "optimizer": {"name": "sgd", "lr": 0.1}, "sweep": sweep}
    file.write_text(json.dumps({"run_dir": str(file.with_name("runs")), **values}))
    source = load_sweep_source(file)
    (source.folder / "sweep").mkdir(parents=True)
    save_defaults_version(source.folder, latest_defaults_version())
    site = Site(lambda _: 1, lambda resources: resources, lambda runs: runs, lambda keys: [None] * len(keys))
    while True:
        with contextlib.redirect_stderr(io.StringIO()):
            proposal = Proposal(source, file, (), site)
            edits = Edits(proposal.file.folder, proposal.samples, declare=False)
            code = CodeReview(proposal.file.folder, source.kind, (), source.file.code, edits, copy=False, retrain=False)
            revision = Revision(proposal, code, {}, ())
        missing = {run.id for run in revision.missing}
        if not missing:
            with proposal.file.folder.locked():
                revision.save()
            return len(revision.states)
        for run in revision.expanded.runs:
            if run.id in missing:
                write_result(run.config)


def cpu_seconds(folder: Path, *arguments: str) -> float:
    """Return the CPU time of a command."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    line = [sys.executable, "-m", "structlearn.jobs", *arguments]
    subprocess.run(line, cwd=folder, check=True, capture_output=True, timeout=600)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def main() -> None:
    from benchmarks.measure import format_median, format_ratio, interleave, make_parser, publish_table  # loads torch

    os.fsync = lambda _: None  # type: ignore[assignment]  # only this process makes up records
    rounds = make_parser(__doc__, 3).parse_args().rounds
    lines = ["| runs | submit, CPU seconds | status, CPU seconds | ratio |", "|---|---|---|---|"]
    for points in POINTS:
        with tempfile.TemporaryDirectory() as name:
            folder = Path(name)
            with contextlib.chdir(folder):  # from another directory, the file would count as an edited one
                runs = finish_study(folder / "study.yaml", points)
            commands = {
                "submit": partial(cpu_seconds, folder, "submit", "study.yaml", "--cluster", "debug"),
                "status": partial(cpu_seconds, folder, "status", "runs"),
            }
            submit, status = interleave(commands, rounds).values()
        lines.append(
            f"| {runs:,} | {format_median(submit)} | {format_median(status)} | {format_ratio(submit, status)} |"
        )
    publish_table("resubmit", f"Submitting a finished study again: median [quartiles] of {rounds} rounds", lines)


if __name__ == "__main__":
    main()
