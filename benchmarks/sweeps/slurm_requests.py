"""Requests that an array of runs sends to SLURM's controller, counted by sdiag on a SLURM of this machine.

    python -m benchmarks.sweeps.slurm_requests [--runs 1000] [--at-once 32] [CLONE ...]

Each CLONE is a folder with a version of structlearn; without one, this clone is measured. Each gets a new cluster of
tests/slurm (needs root, and its Debian packages). ``structlearn submit``, the batch script, submitit, the job's code
and srun are real. Only the program that srun starts is replaced: instead of a rank that trains, a shell writes the
status "done". All jobs may start at once, but the two nodes have only --at-once CPUs in all. A job's Python is forked
from one that has the package loaded (tests/support/warm), which saves half a second of a core for each.
The script waits by looking at files, and so adds no requests. It then cancels a second array, whose jobs are held.
"""

import argparse
import itertools
import os
import re
import runpy
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any

from benchmarks.measure import describe_commit, publish_table
from structlearn.hpc.config import yaml_io
from structlearn.jobs.sweep.state.attempts import read_attempts
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder

ROOT = Path(__file__).resolve().parents[2]
SLURM = runpy.run_path(str(ROOT / "tests" / "slurm" / "cluster.py"))
WARM = ROOT / "tests" / "support" / "warm"
SRUN = r"""#!/bin/bash
options=()
while [[ $1 == --* ]]; do options+=("$1"); shift; done
status="{\"state\": \"done\", \"heartbeat\": $((EPOCHSECONDS + 1))}"
exec REAL "${options[@]}" /bin/sh -c 'echo "$1" > "$2/status.json"' rank "$status" "$4"
"""
"""An srun that keeps its options, and replaces ``python -m structlearn.hpc.rank RUN_DIR``."""
SETUP = [
    ": > times/$SLURM_JOB_ID.began",
    "trap ': > times/$SLURM_JOB_ID.ended' EXIT",
    f'{sys.executable}() {{ shift; command {sys.executable} "$@"; }}',  # with submitit's -u, Python is not forked
]
LIMIT_S = 3600


def requests(slurm: Any) -> Counter[str]:
    """Return the number of requests of each kind so far, without those of sdiag itself and of idle nodes."""
    found = re.findall(r"^\s*([A-Z_]+)\s*\(\s*\d+\) count:(\d+) +ave_time", slurm.run("sdiag"), re.MULTILINE)
    return Counter({kind: int(count) for kind, count in found if not re.search("STATS|REGISTRATION", kind)})


def most_at_once(folder: Path) -> int:
    """Return the largest number of batch scripts that ran at the same time, by the file that each of them wrote."""
    changes = [(path.stat().st_mtime, 1 if path.suffix == ".began" else -1) for path in folder.iterdir()]
    return max(itertools.accumulate(change for _, change in sorted(changes)))


def measure(clone: Path, runs: int, at_once: int) -> dict[str, int]:
    """Return the rows of the table for one version."""
    cluster = SLURM["Cluster"](cpus=at_once // 2, requeue_delay_s=120, slurmd_timeout_s=300)
    with tempfile.TemporaryDirectory() as name, cluster as slurm:
        folder = Path(name)
        (times := folder / "times").mkdir()
        (folder / "srun").write_text(SRUN.replace("REAL", shlex.quote(str(shutil.which("srun")))))
        (folder / "srun").chmod(0o755)
        env = slurm.env() | {"PATH": f"{folder}:{os.environ['PATH']}", "PYTHONPATH": str(clone.resolve())}
        env["PYTEST_WARM"] = tempfile.mkdtemp(prefix=f"warm-{os.getpid()}-")  # removed when this process ends
        runpy.run_path(str(WARM / "start.py"))["start"](env)
        env["PYTHONPATH"] = f"{WARM}:{env['PYTHONPATH']}"

        def structlearn(*arguments: str) -> None:
            line = [sys.executable, "-m", "structlearn.jobs", *arguments]
            subprocess.run(line, env=env, cwd=folder, check=True, stdout=subprocess.DEVNULL, timeout=LIMIT_S)

        def submit(run_dir: str, **more: Any) -> None:
            values = {"run_dir": run_dir, "sweep": {"seeds": runs}, "resources": {"parallel": runs, **more}}
            (folder / "sweep.yaml").write_text(yaml_io.dump_yaml(values | {"optimizer": {"name": "sgd"}}))
            structlearn("submit", "sweep.yaml", "--cluster", "slurm")

        before = requests(slurm)
        submit("made", setup=SETUP)
        slurm.wait(lambda: time.sleep(5) or len(list(times.iterdir())) == 2 * runs, "jobs are left", LIMIT_S)
        time.sleep(5)  # for the last job's end to reach the controller
        made = requests(slurm) - before
        submit("held", sbatch={"hold": True})
        before = requests(slurm)
        structlearn("cancel", "held")
        cancelled = requests(slurm) - before
        sweep = SweepFolder(folder / "made")
        pasts = [[each.how for each in read_attempts(sweep.run_dir(run))] for run in sweep.runs()]
        return {
            "runs done in one start": pasts.count(["done"]),
            "most jobs at once": most_at_once(times),
            "requests to cancel as many pending runs": cancelled.total(),
            "requests to submit and make the runs": made.total(),
            **{f"of these, {kind}": count for kind, count in made.most_common()},
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("clones", nargs="*", type=Path, default=[ROOT], metavar="CLONE")
    parser.add_argument("--runs", type=int, default=1000)
    parser.add_argument("--at-once", type=int, default=32)
    given = parser.parse_args()
    found = [measure(clone, given.runs, given.at_once) for clone in given.clones]
    lines = [f"| | {' | '.join(map(describe_commit, given.clones))} |", f"|---|{'---|' * len(found)}"]
    for row in dict.fromkeys(itertools.chain(*found)):
        cells = [f"{counts.get(row, 0):,}" for counts in found]
        lines.append(f"| {row} | {' | '.join(cells)} |")
    publish_table("slurm_requests", f"Requests to SLURM's controller for an array of {given.runs:,} runs", lines)


if __name__ == "__main__":
    main()
