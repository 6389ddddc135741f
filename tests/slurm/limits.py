"""Sweeps that are larger than a site's limits, on two real clusters in one database.

    python tests/slurm/limits.py [--runs 3000] [--limit 1001] [SETTING ...]

Each sweep is submitted from the first cluster to the second, and submitted again and again until it has ended. Every
run must be done, and have been started once. ``instant.py`` says what stands in for the training.
"""

import argparse
import json
import re
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from structlearn.jobs.sweep.state.sweep_folder import SweepFolder

HERE = Path(__file__).parent
SETTINGS = ("MaxArraySize", "max_array_tasks", "MaxSubmitJobs", "MaxSubmitJobsPerUser")
"""The third is an association's limit: the rest is submitted as room comes. The last is that of a QOS: the advice to
cancel and pack is followed."""


@contextmanager
def instant(cluster: Any) -> Iterator[str]:
    """Serve jobs that cost milliseconds; yield their line for ``resources.setup``."""
    folder = cluster.folder / "instant"
    folder.mkdir(mode=0o700)
    with subprocess.Popen([sys.executable, HERE / "instant.py", folder], env=cluster.env()) as server:
        try:
            cluster.wait((folder / "setup").exists, "instant.py does not start")
            yield f". {folder / 'setup'}"
        finally:
            server.kill()


@contextmanager
def few_jobs(cluster: Any, setting: str, limit: int) -> Iterator[None]:
    """Limit the jobs that the user may have in the queue, if the setting is one of the database."""
    whose = {"MaxSubmitJobs": ("user", "root"), "MaxSubmitJobsPerUser": ("qos", "normal")}.get(setting)

    def put(value: int) -> None:
        if whose:
            cluster.run("sacctmgr", "-i", "modify", *whose, "set", f"{setting}={value}")
            held = re.compile(rf"MaxSubmitJobs(PU)?={limit}\(")
            known = ("scontrol", "show", "assoc_mgr")
            cluster.wait(lambda: bool(held.search(cluster.run(*known))) == (value > 0), "the limit is not known")

    cluster.run("scancel", cluster.sbatch("exit", "--hold"))  # a QOS shows its limit only for users that it has seen
    put(limit)
    try:
        yield
    finally:
        put(-1)


def sweep(home: Any, target: Any, folder: Path, runs: int, setup: str, *, pack: bool) -> dict[str, Any]:
    """Make a sweep on `target` from the login node of `home`; return what was counted."""

    def command(*words: object) -> subprocess.CompletedProcess[str]:
        line = [sys.executable, "-m", "structlearn.jobs", *map(str, words)]
        return subprocess.run(line, env=home.env(), capture_output=True, text=True, timeout=600, check=False)

    def queued() -> int:
        return len(target.run("squeue", "--noheader", "--array").splitlines())

    file, denials, more = folder.with_suffix(".yaml"), [], []
    needs = {"mpi": "pmi2", "site": None, "setup": [setup], "sbatch": {"clusters": target.name}}
    file.write_text(json.dumps({"run_dir": str(folder), "sweep": {"seeds": runs}, "resources": needs}))
    target.run("scontrol", "update", "partition=main", "state=down")  # the first submission meets the full limit
    for _ in range(50):
        done = command("submit", file, "--cluster", "slurm", *more)
        if done.returncode:
            assert "SubmitJob" in done.stderr, done.stderr
            denials.append(done.stderr.strip())
            if pack:
                more = done.stderr.split()[-2:]
                command("cancel", folder).check_returncode()
                continue
        target.run("scontrol", "update", "partition=main", "state=up")
        if "nothing to submit" in done.stdout:
            break
        _until(lambda half=queued() // 2: queued() <= half, runs)  # noqa: B008
    _until(lambda: not queued(), runs)
    starts = [each.read_text().split() for each in folder.glob("*/starts")]
    return {
        "states": json.loads(command("status", folder, "--json").stdout)["counts"],
        "runs by starts": dict(Counter(map(len, starts))),
        "elsewhere": sum(cluster != target.name for each in starts for cluster in each),
        "arrays": [len(each.jobs) for each in SweepFolder(folder).submissions()],
        "denials": denials,
    }


def _until(condition: Any, runs: int) -> None:
    end = time.monotonic() + 60 + runs
    while not condition():
        assert time.monotonic() < end, "the jobs do not end"
        time.sleep(0.2 + runs / 1000)


def whole(found: dict[str, Any], runs: int) -> bool:
    """Return whether all runs are done, each started once, and on the cluster that was named."""
    return (found["states"], found["runs by starts"], found["elsewhere"]) == ({"done": runs}, {1: runs}, 0)


def main() -> int:
    """Print a line for each setting; return 1 if a sweep is not whole."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=3000)
    parser.add_argument("--limit", type=int, default=1001)
    parser.add_argument("settings", nargs="*", default=SETTINGS)
    asked, good = parser.parse_args(), True
    if set(asked.settings) - set(SETTINGS):
        parser.error(f"the settings are {', '.join(SETTINGS)}")
    from cluster import Cluster  # found beside this file, which runs as a script here

    for setting in asked.settings:
        options = {
            "max_array_size": asked.limit if setting == "MaxArraySize" else 10 * asked.runs,
            "scheduler": f"max_array_tasks={asked.limit}" if setting == "max_array_tasks" else "",
        }
        with (
            Cluster(accounting=True, limits=True, max_array_size=10 * asked.runs) as home,
            Cluster(beside=home, limits=True, cpus=6, slurmd_timeout_s=300, requeue_delay_s=120, **options) as target,
            instant(target) as setup,
            few_jobs(target, setting, asked.limit),
        ):
            began = time.monotonic()
            found = sweep(home, target, home.folder / "runs", asked.runs, setup, pack=setting == SETTINGS[-1])
        print(f"{setting}={asked.limit}, {time.monotonic() - began:.0f} s: {json.dumps(found)}", flush=True)
        good = good and whole(found, asked.runs)
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main())
