"""Run the sweeps of both tools on a SLURM of two nodes with one core each, and preempt them."""

import json
import re
import runpy
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil

from structlearn.hpc.config import yaml_io
from structlearn.hpc.run_folder import METRICS_LOG

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
EXAMPLES = ROOT / "examples" / "scripts"
STRUCTLEARN = (sys.executable, "-m", "structlearn.jobs")
HYDRA = (sys.executable, "train.py", "--multirun")
HYDRA_START = "Starting with JobEnvironment"
LIMIT_S = 2400
Cluster = runpy.run_path(str(ROOT / "tests" / "slurm" / "cluster.py"))["Cluster"]


@contextmanager
def start_cluster() -> Iterator[Any]:
    """Start a SLURM with its default KillWait, a minute of grace, and patience for a loaded machine."""
    with Cluster(cpus=1, grace_s=60, kill_wait_s=30, slurmd_timeout_s=300) as slurm:
        print(f"SLURM_CONF={slurm.conf}", flush=True)
        yield slurm


def user_environment(slurm: Any) -> dict[str, str]:
    """Return the variables of a user's shell. Output is unbuffered, so that printed epochs can be counted."""
    env: dict[str, str] = slurm.env()
    path = f"{Path(sys.executable).parent}:{env['PATH']}"
    return env | {"OMP_NUM_THREADS": "1", "PYTHONUNBUFFERED": "1", "PATH": path}


def prepare_ours(folder: Path, script: str) -> tuple[str, ...]:
    """Copy an example and its sweep file to a new folder, and return the command that submits it there."""
    folder.mkdir(parents=True)
    shutil.copy(EXAMPLES / f"{script}.py", folder)
    shutil.copy(HERE / f"{script}.yaml", folder)
    return (*STRUCTLEARN, "submit", f"{script}.yaml", "--cluster", "slurm")


def prepare_hydra(folder: Path, *, resume: bool = False, late_imports: bool = False) -> tuple[str, ...]:
    """Copy a variant of the Hydra script to a new folder, and return the command that submits it there."""
    folder.mkdir(parents=True)
    shutil.copy(HERE / "with_hydra" / "config.yaml", folder)
    lines = (HERE / "with_hydra" / "train.py").read_text().splitlines(keepends=True)
    lines = [line for line in lines if resume or "# added to resume" not in line]
    if late_imports:
        slow = [line for line in lines if re.match(r"(import|from) (torch|sklearn)", line)]
        lines = [line for line in lines if line not in slow]
        body = 1 + next(number for number, line in enumerate(lines) if line.startswith("def main"))
        lines[body:body] = [f"    {line}" for line in slow]
    (folder / "train.py").write_text("".join(lines))
    return HYDRA


def our_epochs(run_dir: Path) -> list[list[int]]:
    """Return the epochs that each start of a run has trained, with those that a later start has replaced."""
    starts: list[list[int]] = []
    for line in (run_dir / METRICS_LOG).read_text().splitlines(keepends=True):
        entry = json.loads(line) if line.endswith("}\n") else {}
        if entry.get("event") == "start":
            starts.append([])
        elif "epoch" in entry and starts[-1][-1:] != [entry["epoch"]]:
            starts[-1].append(entry["epoch"])
    return starts


def hydra_epochs(log: Path) -> list[list[int]]:
    """Return the epochs that each start of a submitit job has printed."""
    starts = log.read_text().split(HYDRA_START)[1:]
    return [[int(epoch) for epoch in re.findall(r"^epoch (\d+):", text, re.MULTILINE)] for text in starts]


def preempt_twice(slurm: Any, script: str, epochs: Callable[[], list[list[list[int]]]]) -> None:
    """Take both nodes with a job of the partition `high`, once a run is a tenth past the first and the second rung.

    Args:
        slurm: the cluster.
        script: the name of the sweep file with the rungs.
        epochs: returns what each start of each run has trained so far.
    """
    first_rung = yaml_io.load_yaml(HERE / f"{script}.yaml")["sweep"]["halving"]["from_epochs"]
    for rung in (first_rung, 3 * first_rung):
        _wait_for_training(slurm, epochs, rung * 11 // 10)
        urgent = slurm.sbatch("sleep 3", "--partition=high", "--nodes=2", "--exclusive")
        slurm.wait_for(urgent, "COMPLETED", within_s=LIMIT_S)


def _wait_for_training(slurm: Any, epochs: Callable[[], list[list[list[int]]]], epoch: int) -> None:
    """Return when one more run has trained this epoch."""

    def count() -> int:
        return sum(epoch in start for run in epochs() for start in run)

    before = count()
    slurm.wait(lambda: count() > before, f"no run trains epoch {epoch}", LIMIT_S)


def run_ours(folder: Path, script: str, *, preempt: bool) -> None:
    """Run a search to its end, and keep what `status` then prints."""
    submit, sweep = prepare_ours(folder, script), folder / "runs" / script
    with start_cluster() as slurm:

        def call(*command: str) -> str:
            env = user_environment(slurm) | {"COLUMNS": "80"}
            return subprocess.check_output(command, cwd=folder, env=env, text=True, timeout=LIMIT_S)

        call(*submit)
        if preempt:
            logs = f"*/{METRICS_LOG}"
            preempt_twice(slurm, script, lambda: [our_epochs(log.parents[1]) for log in sweep.glob(logs)])
        (folder / "status.json").write_text(call(*STRUCTLEARN, "status", f"runs/{script}", "--follow", "--json"))
        (folder / "status.txt").write_text(call(*STRUCTLEARN, "status", f"runs/{script}"))


def run_hydra(folder: Path, *, resume: bool) -> None:
    """Run the sweep of plain.yaml with Hydra's submitit launcher, preempted twice."""
    command = prepare_hydra(folder, resume=resume)
    with start_cluster() as slurm, subprocess.Popen(command, cwd=folder, env=user_environment(slurm)) as hydra:
        try:
            preempt_twice(slurm, "plain", lambda: [hydra_epochs(log) for log in hydra_logs(folder)])
            assert hydra.wait(LIMIT_S) == 0
        finally:
            hydra.kill()


def hydra_logs(folder: Path) -> list[Path]:
    """Return the output files of a Hydra sweep, in the order of its runs."""
    return sorted(folder.glob("runs/hydra/.submitit/*/*_log.out"))


def time_submit(slurm: Any, folder: Path, command: tuple[str, ...]) -> dict[str, float]:
    """Return the wall and CPU seconds from a command's start until sbatch has accepted its array.

    A wrapper of sbatch notes the time and its caller's CPU time. Its jobs begin in an hour, and are cancelled.
    """
    noted, wrapper = folder / "accepted", folder / "bin" / "sbatch"
    wrapper.parent.mkdir()
    wrapper.write_text(
        f'#!/bin/sh\n{shutil.which("sbatch")} --begin=now+1hour "$@" || exit\n'
        f'case "$*" in *--test-only*|*--version*) exit;; esac\n'
        f'echo "$(date +%s.%N) $(cut -d " " -f 14-17 /proc/$PPID/stat)" > {noted}.tmp; mv {noted}.tmp {noted}\n'
    )
    wrapper.chmod(0o755)
    env = user_environment(slurm)
    env["PATH"] = f"{wrapper.parent}:{env['PATH']}"
    began = time.time()
    with psutil.Popen(command, cwd=folder, env=env, stdout=subprocess.DEVNULL) as process:
        try:
            slurm.wait(noted.exists, "nothing was submitted", 300)
        finally:
            process.kill()
    jobs = slurm.run("squeue", "--noheader", "--array", "--format=%i").split()
    slurm.run("scancel", *jobs)
    accepted, *ticks = map(float, noted.read_text().split())
    return {"jobs": len(jobs), "wall_s": accepted - began, "cpu_s": sum(ticks) / 100}
