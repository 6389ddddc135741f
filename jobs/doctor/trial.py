"""``doctor --test-job``: submit a two-rank SLURM job, to check that the cluster starts ranks and that they connect.

It is submitted like a sweep's jobs: as a batch script through submitit, in which srun starts the ranks.
"""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final, NamedTuple

from structlearn.hpc.config.folder import write_atomically
from structlearn.hpc.errors import ConfigError, RunError
from structlearn.hpc.output import say
from structlearn.jobs.clusters import slurm
from structlearn.jobs.clusters.asking import addressed, wanted
from structlearn.jobs.clusters.cluster import plugin
from structlearn.jobs.clusters.slurmjob import SlurmJob, pass_over_steps
from structlearn.jobs.doctor import partitions
from structlearn.jobs.doctor.machine import Finding
from structlearn.jobs.doctor.verdict import refused, verdict, without_ranks
from structlearn.jobs.ranks import probe
from structlearn.jobs.sweep import expansion as sweep
from structlearn.jobs.sweep import jobname
from structlearn.jobs.sweep.resources import Resources

NAME: Final = "structlearn-doctor"
LIMIT_S: Final = 10.0
"""Timeout for each SLURM query."""
MINUTES: Final = 5
"""Time limit of the job in minutes: short, so that it starts soon."""
STEP_S: Final = 200
"""Time limit for the ranks: loading torch from a cold network disk may take minutes."""
PAUSE_S: Final = 1.0
"""Seconds between two SLURM queries; five times as long after the first minute."""
SETTLE_S: Final = 40.0
"""Seconds after which the files of a finished job are visible here on a network file system."""
OUTCOME: Final = "outcome.json"
OUTPUT: Final = "ranks.log"
_OVER: Final = frozenset(
    {"COMPLETED", "FAILED", "CANCELLED", "TIMEOUT", "NODE_FAIL", "BOOT_FAIL", "OUT_OF_MEMORY", "DEADLINE", "PREEMPTED"}
)


@dataclass
class Trial:
    """The callable of the test job: starts the ranks, and writes the outcome to a file.

    submitit pickles it, so the class name and the fields must not change while jobs may be queued.

    Args:
        folder: where the outcome and the ranks' output are written.
        resources: the job's resources.
        mpi: srun's --mpi.
    """

    folder: Path
    resources: Resources
    mpi: str

    def __call__(self) -> None:
        """Start the ranks; called once, in the batch script."""
        job = SlurmJob([], self.resources, self.mpi)
        began = time.time()
        pass_over_steps([], "", int(os.environ.get("SLURM_RESTART_COUNT", "0")))
        line = [*job.step(), *probe.python(probe.WORLD, STEP_S), str(self.folder)]
        env, nothing = job.environment(os.environ), subprocess.DEVNULL
        with (self.folder / OUTPUT).open("wb") as file:
            try:
                code = subprocess.run(
                    line, env=env, stdin=nothing, stdout=file, stderr=file, check=False, timeout=STEP_S + 10
                ).returncode
            except subprocess.TimeoutExpired:
                code = 124
        outcome = {"began": began, "ended": time.time(), "code": code}
        write_atomically(self.folder / OUTCOME, json.dumps(outcome))
        sys.exit(0)


class Seen(NamedTuple):
    """The job's state, as SLURM reports it."""

    state: str
    reason: str
    nodes: str


def needs(path: Path | None, overrides: Sequence[str]) -> Resources:
    """Return the test job's resources: those of a sweep file's runs, but with two ranks and a short time limit.

    The ranks are placed on two nodes if a job can get two. An explicit `resources.nodes` selects one node or two.

    Args:
        path: the sweep file; None: all defaults.
        overrides: ``--resources.KEY VALUE``.

    Raises:
        ConfigError: the file or the overrides are invalid.
    """
    for word in overrides:
        if word.startswith("--") and not word.startswith("--resources."):
            raise ConfigError(f"{word}: not understood; the test job takes --resources.KEY VALUE, as a sweep file does")
    asked, given = sweep.resources(path, overrides)
    nodes = min(2, asked.nodes) if "nodes" in given else min(2, _nodes(asked.partition, wanted(asked)))
    made = replace(asked, ranks=2, nodes=nodes, timeout_min=MINUTES, signal_s=60)
    if problems := made.problems():
        raise ConfigError(problems)
    return made


def _nodes(name: str | None, clusters: str) -> int:
    """Return how many nodes a job can get in a partition (None: the default one); 1 if that is unknown."""
    found = partitions.read(probe.ask(partitions.QUESTION, LIMIT_S, addressed(clusters)).out)
    chosen = [each for each in found if (each.name in name.split(",") if name else each.default)]
    return max(1, min((each.usable for each in chosen), default=1))


def trial(resources: Resources, limit_s: float) -> list[Finding]:
    """Submit the test job, wait for it, and return the findings. The timeout or Ctrl-C cancels it.

    Args:
        resources: the job's resources, from :func:`resources_for_test_job`.
        limit_s: how long to wait for the job to finish.
    """
    try:
        slurm.check_there("srun")
        mpi = resources.mpi or plugin()
    except RunError as error:
        return [Finding("test job", "fail", str(error))]
    try:
        folder = Path(tempfile.mkdtemp(prefix=".structlearn-doctor-", dir=Path.cwd()))
    except OSError as error:
        return [Finding("test job", "fail", f"no folder can be made here ({error.strerror})", "go where you may write")]
    with _interruptible():
        job, keep = "", False
        try:
            try:
                job = slurm.submit_one(Trial(folder, resources, mpi), resources, folder, NAME)
            except RunError as error:
                return [refused(str(error))]
            what = f"{resources.ranks} ranks on {resources.nodes} node(s), --mpi={mpi}"
            _say(f"job {job}: {what}; waiting for it, at most {limit_s / 60:g} min (Ctrl-C cancels it)")
            submitted = time.time()
            seen = _watch(job, folder, time.monotonic() + limit_s)
            found = _findings(job, folder, submitted, seen, mpi, resources)
            keep = any(each.status == "fail" for each in found) and (folder / OUTPUT).exists()
            return (
                [*found, Finding("files", "warn", f"what they have printed is kept: {folder / OUTPUT}", "")]
                if keep
                else found
            )
        finally:
            _ignore_signals()
            _end(job, folder, keep=keep)


def _watch(job: str, folder: Path, until: float) -> Seen | None:
    """Wait for the job; return its last state from SLURM."""
    began, over = time.monotonic(), None
    seen: Seen | None = None
    number, cluster = jobname.split(job)
    told, env = "", addressed(cluster)
    while not (folder / OUTCOME).exists():
        now = time.monotonic()
        known, answer = _look(number, env)
        seen = answer or seen
        if seen and (text := _told(seen)) != told:
            _say(f"job {job}: {text}")
            told = text
        if known and (answer is None or answer.state in _OVER):
            over = over or now
        if now > until or (over and now - over > SETTLE_S):
            break
        list(folder.iterdir())  # makes a network file system refresh the folder
        time.sleep(PAUSE_S if now - began < 60 else 5 * PAUSE_S)
    return seen


def _told(seen: Seen) -> str:
    why = seen.nodes or ("" if seen.reason == "None" else seen.reason)
    return f"{seen.state.lower()} ({why})" if why else seen.state.lower()


def _look(job: str, env: Mapping[str, str]) -> tuple[bool, Seen | None]:
    """Return (whether SLURM responded, the job's status). The status is None if SLURM no longer knows the job."""
    said = probe.ask(("squeue", "--noheader", "--states=all", f"--jobs={job}", "--format=%T|%r|%N"), LIMIT_S, env)
    if not said.ok:
        return "Invalid job id" in said.problem, None
    row = "\n".join(line for line in said.out.splitlines() if not line.startswith("CLUSTER:")).strip()
    fields = [field.strip() for field in row.split("|")]
    return (True, Seen(*fields)) if len(fields) == len(Seen._fields) else (not row, None)


def _findings(
    job: str, folder: Path, submitted: float, seen: Seen | None, mpi: str, resources: Resources
) -> list[Finding]:
    try:
        outcome: Mapping[str, Any] = json.loads((folder / OUTCOME).read_text(encoding="utf-8"))
        output = (folder / OUTPUT).read_text(encoding="utf-8", errors="replace")
    except (OSError, ValueError):
        log = jobname.log(folder, job)
        said = log.read_text(encoding="utf-8", errors="replace") if log.exists() else None
        state, reason = (seen.state, seen.reason) if seen else ("", "")
        return [without_ranks(job, state, reason, said, folder)]
    queued, ran = max(0.0, outcome["began"] - submitted), max(0.0, outcome["ended"] - outcome["began"])
    head = Finding("test job", "ok", f"job {job}: {queued:.0f} s in the queue, {ran:.0f} s of work")
    return [head, *verdict(output, int(outcome["code"]), mpi, resources)]


def _end(job: str, folder: Path, *, keep: bool) -> None:
    """Cancel the job if it has not ended, and remove its files unless `keep` is set."""
    if job:
        number, cluster = jobname.split(job)
        env, until = addressed(cluster), time.monotonic() + SETTLE_S
        _, seen = _look(number, env)
        if seen and seen.state not in _OVER and not (folder / OUTCOME).exists():
            _say(f"cancelling job {job}")
            if not (said := probe.ask(("scancel", number), LIMIT_S, env)).ok:
                there = f"--clusters={cluster} " if cluster else ""
                _say(f"scancel: {said.problem}; do it by hand: scancel {there}{number}")
        while seen and seen.state not in _OVER and time.monotonic() < until:
            time.sleep(min(PAUSE_S, 0.5))
            _, seen = _look(number, env)
    if not keep:
        shutil.rmtree(folder, ignore_errors=True)
        if folder.exists():
            _say(f"cannot be removed yet: {folder}")


@contextlib.contextmanager
def _interruptible() -> Iterator[None]:
    """Turn signals that would end this process into KeyboardInterrupt, so that it can clean up."""

    def interrupt(number: int, _frame: object) -> None:
        raise KeyboardInterrupt(signal.Signals(number).name)

    handlers = {number: signal.signal(number, interrupt) for number in _SIGNALS}
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)


_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def _ignore_signals() -> None:
    for number in _SIGNALS:
        signal.signal(number, signal.SIG_IGN)


def _say(text: str) -> None:
    say(f"structlearn: {text}", sys.stderr)
