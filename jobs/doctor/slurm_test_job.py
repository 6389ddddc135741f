"""``doctor --test-job``: submit a small SLURM job, to check that the cluster starts ranks and that they connect.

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

from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.runtime.console import format_count, print_notice
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.jobs.clusters import slurm
from structlearn.jobs.clusters.rank_environment import CHOSEN_IN_JOB, check_rank_environment, choose_mpi_plugin
from structlearn.jobs.clusters.slurm_cli import cluster_environment, requested_clusters, require_command
from structlearn.jobs.clusters.slurmjob import SlurmJob, skip_used_step_ids
from structlearn.jobs.clusters.srun_step import rank_python, srun_prefix
from structlearn.jobs.doctor import slurm_partitions
from structlearn.jobs.doctor.machine_checks import Finding
from structlearn.jobs.doctor.slurm_test_report import no_outcome_finding, rank_findings, rejection_finding
from structlearn.jobs.ranks import probes
from structlearn.jobs.sweep.file.expansion import load_resources
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.state.job_names import job_log_path, split_job_name

JOB_NAME: Final = "structlearn-doctor"
QUERY_TIMEOUT_S: Final = 10.0
"""Timeout for each SLURM query."""
TIME_LIMIT_MIN: Final = 5
"""Time limit of the job in minutes: short, so that it starts soon."""
RANKS_TIMEOUT_S: Final = 200
"""Time limit for the ranks: loading torch from a cold network disk may take minutes."""
POLL_S: Final = 1.0
"""Seconds between two SLURM queries; five times as long after the first minute."""
SETTLE_S: Final = 40.0
"""Seconds after which the files of a finished job are visible here on a network file system."""
OUTCOME_FILE: Final = "outcome.json"
OUTPUT_FILE: Final = "ranks.log"
_FINAL_STATES: Final = frozenset(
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
        skip_used_step_ids([], "", int(os.environ.get("SLURM_RESTART_COUNT", "0")))
        try:
            mpi = check_rank_environment(self.resources, self.mpi, self.folder)
        except RunError as error:
            sys.exit(str(error))
        program = probes.TEST_JOB_PROBE_WITHOUT_MPI if mpi in {"", "none"} else probes.TEST_JOB_PROBE
        probe = probes.python_command(program, RANKS_TIMEOUT_S, rank_python(self.resources))
        line = [*srun_prefix(self.resources, mpi), *probe, str(self.folder)]
        env, nothing = job.environment(os.environ), subprocess.DEVNULL
        with (self.folder / OUTPUT_FILE).open("wb") as file:
            try:
                code = subprocess.run(
                    line, env=env, stdin=nothing, stdout=file, stderr=file, check=False, timeout=RANKS_TIMEOUT_S + 10
                ).returncode
            except subprocess.TimeoutExpired:
                code = 124
        outcome = {"began": began, "ended": time.time(), "code": code, "mpi": mpi}
        write_atomically(self.folder / OUTCOME_FILE, json.dumps(outcome))
        sys.exit(0)


class JobStatus(NamedTuple):
    """The job's state, as SLURM reports it."""

    state: str
    reason: str
    nodes: str


def resources_for_test_job(path: Path | None, overrides: Sequence[str]) -> Resources:
    """Return the test job's resources: those of a sweep file's runs, but with few ranks and a short time limit.

    The ranks are placed on two nodes if a job can get two. An explicit `resources.nodes` selects one node or two.
    There are two ranks, or two on each node if ranks with GPUs share nodes. Without a file or `resources.ranks`, they
    do so where the nodes have room.

    Args:
        path: the sweep file; None: all defaults.
        overrides: ``--resources.KEY VALUE``.

    Raises:
        ConfigError: the file or the overrides are invalid.
    """
    for word in overrides:
        if word.startswith("--") and not word.startswith("--resources."):
            raise ConfigError(f"{word}: not understood; the test job takes --resources.KEY VALUE, as a sweep file does")
    asked, given = load_resources(path, overrides)
    partitions = _find_partitions(asked)
    usable_nodes = max(1, min((partition.usable_nodes for partition in partitions), default=1))
    nodes = min(2, asked.nodes if "nodes" in given else usable_nodes)
    resources = replace(asked, ranks=2, nodes=nodes, side_by_side=1, timeout_min=TIME_LIMIT_MIN, signal_s=60)
    if problems := resources.problems():
        raise ConfigError(problems)
    slurm.check_request(resources)
    share_nodes = asked.ranks > asked.nodes
    if path is None and "ranks" not in given:
        share_nodes = bool(partitions) and all(_fits_two_ranks(partition, asked) for partition in partitions)
    if share_nodes and asked.gpus_per_rank:
        with contextlib.suppress(ConfigError):  # a number of GPUs under `sbatch` may allow no more than two ranks
            doubled = replace(resources, ranks=2 * nodes)
            slurm.check_request(doubled)
            return doubled
    return resources


def _fits_two_ranks(partition: slurm_partitions.Partition, asked: Resources) -> bool:
    gpus = min(map(slurm_partitions.leading_number, partition.gpus), default=0)
    cpus = slurm_partitions.leading_number(partition.cores)
    return gpus >= 2 * asked.gpus_per_rank and cpus >= 2 * asked.cpus_per_rank


def _find_partitions(asked: Resources) -> list[slurm_partitions.Partition]:
    """Return the partitions in which the job may run; none if they are unknown."""
    name, clusters = asked.partition, requested_clusters(asked)
    found = slurm_partitions.parse_partitions(
        probes.run_with_timeout(slurm_partitions.SINFO_COMMAND, QUERY_TIMEOUT_S, cluster_environment(clusters)).out
    )
    return [each for each in found if (each.name in name.split(",") if name else each.default)]


def run_test_job(resources: Resources, limit_s: float) -> list[Finding]:
    """Submit the test job, wait for it, and return the findings. The timeout or Ctrl-C cancels it.

    Args:
        resources: the job's resources, from :func:`resources_for_test_job`.
        limit_s: how long to wait for the job to finish.
    """
    try:
        require_command("srun")
        mpi = choose_mpi_plugin(resources)
    except RunError as error:
        return [Finding("test job", "fail", str(error))]
    try:
        folder = Path(tempfile.mkdtemp(prefix=".structlearn-doctor-", dir=Path.cwd()))
    except OSError as error:
        return [Finding("test job", "fail", f"cannot create a folder here ({error.strerror})", "use a writable folder")]
    with signals_as_interrupts():
        job, keep = "", False
        try:
            try:
                job = slurm.submit_job(Trial(folder, resources, mpi), resources, folder, JOB_NAME)
            except RunError as error:
                return [rejection_finding(str(error))]
            what = f"{resources.ranks} ranks on {format_count(resources.nodes, 'node')}"
            if mpi not in {"", CHOSEN_IN_JOB}:
                what += f", --mpi={mpi}"
            print_notice(f"job {job}: {what}; waiting for it, at most {limit_s / 60:g} min (Ctrl-C cancels it)")
            submitted = time.time()
            status = _wait_for_job(job, folder, time.monotonic() + limit_s)
            found = _collect_findings(job, folder, submitted, status, mpi, resources)
            keep = any(each.status == "fail" for each in found) and (folder / OUTPUT_FILE).exists()
            return (
                [*found, Finding("files", "warn", f"the ranks' output is kept: {folder / OUTPUT_FILE}", "")]
                if keep
                else found
            )
        finally:
            _ignore_signals()
            _clean_up(job, folder, keep=keep)


def _wait_for_job(job: str, folder: Path, until: float) -> JobStatus | None:
    """Wait for the job; return its last state from SLURM."""
    began, ended_at = time.monotonic(), None
    status: JobStatus | None = None
    number, cluster = split_job_name(job)
    last_text, env = "", cluster_environment(cluster)
    while not (folder / OUTCOME_FILE).exists():
        now = time.monotonic()
        known, reply = _query_job(number, env)
        status = reply or status
        if status and (text := _describe_status(status)) != last_text:
            print_notice(f"job {job}: {text}")
            last_text = text
        if known and (reply is None or reply.state in _FINAL_STATES):
            ended_at = ended_at or now
        if now > until or (ended_at and now - ended_at > SETTLE_S):
            break
        list(folder.iterdir())  # makes a network file system refresh the folder
        time.sleep(POLL_S if now - began < 60 else 5 * POLL_S)
    return status


def _describe_status(status: JobStatus) -> str:
    why = status.nodes or ("" if status.reason == "None" else status.reason)
    return f"{status.state.lower()} ({why})" if why else status.state.lower()


def _query_job(job: str, env: Mapping[str, str]) -> tuple[bool, JobStatus | None]:
    """Return (whether SLURM responded, the job's status). The status is None if SLURM no longer knows the job."""
    result = probes.run_with_timeout(
        ("squeue", "--noheader", "--states=all", f"--jobs={job}", "--format=%T|%r|%N"), QUERY_TIMEOUT_S, env
    )
    if not result.ok:
        return "Invalid job id" in result.problem, None
    row = "\n".join(line for line in result.out.splitlines() if not line.startswith("CLUSTER:")).strip()
    fields = [field.strip() for field in row.split("|")]
    return (True, JobStatus(*fields)) if len(fields) == len(JobStatus._fields) else (not row, None)


def _collect_findings(
    job: str, folder: Path, submitted: float, status: JobStatus | None, mpi: str, resources: Resources
) -> list[Finding]:
    try:
        outcome: Mapping[str, Any] = json.loads((folder / OUTCOME_FILE).read_text(encoding="utf-8"))
        output = (folder / OUTPUT_FILE).read_text(encoding="utf-8", errors="replace")
    except OSError, ValueError:
        log = job_log_path(folder, job)
        script_output = log.read_text(encoding="utf-8", errors="replace") if log.exists() else None
        state, reason = (status.state, status.reason) if status else ("", "")
        return [no_outcome_finding(job, state, reason, script_output, folder)]
    queued, ran = max(0.0, outcome["began"] - submitted), max(0.0, outcome["ended"] - outcome["began"])
    head = Finding("test job", "ok", f"job {job}: {queued:.0f} s in the queue, {ran:.0f} s of work")
    return [head, *rank_findings(output, int(outcome["code"]), outcome.get("mpi", mpi), resources)]


def _clean_up(job: str, folder: Path, *, keep: bool) -> None:
    """Cancel the job if it has not ended, and remove its files unless `keep` is set."""
    if job:
        number, cluster = split_job_name(job)
        env, until = cluster_environment(cluster), time.monotonic() + SETTLE_S
        _, status = _query_job(number, env)
        if status and status.state not in _FINAL_STATES and not (folder / OUTCOME_FILE).exists():
            print_notice(f"cancelling job {job}")
            if not (result := probes.run_with_timeout(("scancel", number), QUERY_TIMEOUT_S, env)).ok:
                there = f"--clusters={cluster} " if cluster else ""
                print_notice(f"scancel: {result.problem}; do it by hand: scancel {there}{number}")
        while status and status.state not in _FINAL_STATES and time.monotonic() < until:
            time.sleep(min(POLL_S, 0.5))
            _, status = _query_job(number, env)
    if not keep:
        shutil.rmtree(folder, ignore_errors=True)
        if folder.exists():
            print_notice(f"cannot be removed yet: {folder}")


@contextlib.contextmanager
def signals_as_interrupts() -> Iterator[None]:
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
