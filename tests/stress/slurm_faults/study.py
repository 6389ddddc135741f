"""Disturb a tuned study on a real SLURM of two nodes, and compare it with an undisturbed one.

    python tests/stress/slurm_faults/study.py [FAULT ...] [--short] [--seed 0]

``tuned.yaml`` trains twice on one cluster, first undisturbed. The second time, the faults are spread over both stages.
Half of them come as soon as a run has ended, when its job may be choosing a winner. Both studies must have the same
winners, the same table and bit-identical runs. If the queue empties early, the ``retry`` that ``status`` advises is
run, and counted. The exit code is 1 if anything differs.
"""

import argparse
import json
import random
import runpy
import shutil
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from structlearn.analysis.paper.comparison import load_comparison
from structlearn.analysis.paper.score_table import build_table
from structlearn.hpc.config import yaml_io

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
slurm = runpy.run_path(str(ROOT / "tests" / "slurm" / "cluster.py"))
faults = runpy.run_path(str(ROOT / "tests" / "slurm" / "faults.py"))
identical = runpy.run_path(str(ROOT / "tests" / "support" / "identical.py"))

FAULTS = ("preempted", "rank_killed", "told_to_stop", "daemon_killed", "batch_node_failed", "controller_restarted")
FURTHER_FAULTS = ("other_node_failed", "node_away")
"""These cost minutes each, so they come only if they are named."""
PATIENCE_S = 1800.0
"""So long a study may take."""
MAX_RETRIES = 3


class Study(faults["Sweep"]):  # type: ignore[misc]
    """A running study. Its jobs add runs, and take runs from each other."""

    hits = 0
    retries = 0

    def met(self, runs: Sequence[str], what: str) -> None:
        """Print a fault, with the runs that it meets."""
        self.hits += 1
        say(f"{what}: {'; '.join(self.runs[run]['label'] for run in runs)}")

    def status(self) -> dict[str, Any]:
        """Return ``status --json``, and note the present runs and their jobs."""
        status: dict[str, Any] = json.loads(self.structlearn("status", str(self.folder), "--json"))
        self.runs = {state["id"]: state for state in status["runs"]}
        return status

    def count_done(self) -> int:
        """Return the number of finished runs. It reads their folders, because ``status`` is too slow to poll."""
        return sum(self.done(path.parent.name) for path in self.folder.glob("*/status.json"))

    def has_jobs(self) -> bool:
        """Return whether the queue has a job."""
        return bool(self.cluster.run("squeue", "-h").strip())

    def disturb(self, name: str) -> bool:
        """Make a fault if a job has a run; return whether one had."""
        self.status()
        runs = list(self.ages())
        if name in {"rank_killed", "told_to_stop"}:
            runs = [run for run in runs if self.ranks(run)][:1]
        if runs:
            faults[name](self, runs)
        return bool(runs)

    def follow_advice(self) -> bool:
        """Run the ``retry`` that ``status`` advises; return whether there was any."""
        advice = self.structlearn("status", str(self.folder))
        if "structlearn retry" not in advice or self.retries == MAX_RETRIES:
            return False
        self.retries += 1
        say(f"the queue is empty, and status advises a retry:\n{advice}")
        self.structlearn("retry", str(self.folder), *(["--failed"] if "retry --failed" in advice else []))
        return True


def train(study: Study, values: dict[str, Any], names: Sequence[str] = (), runs: int = 0) -> None:
    """Submit a study of so many runs and see it to its end, with a fault after each equal share of them."""
    study.submit(values)
    waiting = [((number + 1) * runs // (len(names) + 1), name) for number, name in enumerate(names)]
    until = time.monotonic() + PATIENCE_S
    while study.has_jobs() or study.follow_advice():
        if time.monotonic() > until:
            raise TimeoutError(f"{study.folder} has not ended within {PATIENCE_S:.0f} s")
        if waiting and study.count_done() >= waiting[0][0]:
            time.sleep(study.draw.uniform(0, 4) if len(waiting) % 2 == 0 else 0)
            if study.disturb(waiting[0][1]):
                waiting.pop(0)
        time.sleep(0.3)
    study.status()


def compare(calm: Study, disturbed: Study) -> list[str]:
    """Return what differs between two studies that have ended."""
    cells = [
        [(cell["label"], cell["trials"], cell["winner"]) for cell in study.status()["tuning"]["cells"]]
        for study in (calm, disturbed)
    ]
    found = [f"the winners are {cells[1]}, not {cells[0]}"] if cells[0] != cells[1] else []
    for run, state in (calm.runs | disturbed.runs).items():
        if not (calm.done(run) and disturbed.done(run)):
            found.append(f"{state['label']} is not done in both")
        elif differences := identical["differences"](calm.folder / run, disturbed.folder / run):
            found.append(f"{state['label']} differs in {', '.join(differences)}")
    if found:
        return found
    disturbed.structlearn("collect", str(disturbed.folder))
    tables = [build_table(load_comparison(study.folder), ()) for study in (calm, disturbed)]
    print(tables[1].as_text().to_string(index=False))
    return [] if tables[0].numbers.equals(tables[1].numbers) else ["the tables differ"]


def say(text: str) -> None:
    print(time.strftime("%H:%M:%S"), text, flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("faults", nargs="*", help=f"left out: {', '.join(FAULTS)}; also {', '.join(FURTHER_FAULTS)}")
    parser.add_argument("--short", action="store_true", help="one cell of two trials, and by default one preemption")
    parser.add_argument("--seed", type=int, default=0, help="of the faults' order and moments")
    parser.add_argument("--work", type=Path, default=ROOT / "runs" / "slurm_faults" / "study")
    arguments = parser.parse_args()
    if unknown := set(arguments.faults) - {*FAULTS, *FURTHER_FAULTS}:
        parser.error(f"unknown faults: {', '.join(sorted(unknown))}")
    if reason := slurm["missing"]():
        sys.exit(reason)
    values, draw = yaml_io.load_yaml(HERE / "tuned.yaml"), random.Random(arguments.seed)
    names = list(arguments.faults or (FAULTS[:1] if arguments.short else FAULTS))
    draw.shuffle(names)
    if arguments.short:
        del values["sweep"]["variants"]["all-reduce"]
    folders = [arguments.work.absolute() / name for name in ("undisturbed", "disturbed")]
    for folder in folders:
        shutil.rmtree(folder, ignore_errors=True)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("ended by a signal"))  # the cluster is taken down
    with slurm["Cluster"](cpus=values["resources"]["parallel"]) as cluster:
        calm, disturbed = (Study(cluster, folder / "sweep", draw) for folder in folders)
        say("the undisturbed study begins")
        train(calm, values)
        say("the disturbed study begins")
        train(disturbed, values, names, len(calm.runs))
        problems = compare(calm, disturbed)
    if disturbed.hits < len(names):
        problems.append(f"the study ended after {disturbed.hits} of {len(names)} faults; try another --seed")
    say(f"{len(disturbed.runs)} runs, {disturbed.hits} fault(s), {disturbed.retries} retry command(s)")
    say("\n".join(problems) or "the winners, the table and all runs are identical")
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(main())
