"""From inside a SLURM job: how much time is left, and whether a user has cancelled the job.

SLURM sends the ``--signal`` signal once, up to 60 s early, and only to the steps running at that moment (sbatch's
manual and slurmctld's source, 20.11 to 26.05). Ranks that start later miss it, so the job also tracks the time itself.
"""

import math
import os
import time
from pathlib import Path
from typing import Final

from structlearn.hpc.config.sections.durations import parse_seconds
from structlearn.hpc.runtime.console import print_notice
from structlearn.jobs.ranks import probes
from structlearn.jobs.sweep.resources import Resources

MIN_TRAINING_S: Final = 60.0
"""Minimum training time of a job in seconds, capped at half of its remaining time. Without it, a job with a long setup
would be requeued forever without training a single step.
"""
_QUERY_TIMEOUT_S: Final = 5.0
"""Timeout for a SLURM query. It is short because the time for the last checkpoint is running out meanwhile."""
_EARLY_SIGNAL_S: Final = 60.0
_SLACK_S: Final = 10.0
"""Seconds by which SLURM's clock for a job may differ from the job's own before the limit counts as changed."""


def seconds_to_train(resources: Resources) -> float:
    """Return the seconds from now until the job has to signal its ranks to stop."""
    left = _seconds_left(resources)
    if left <= resources.signal_s:
        print_notice(
            f"the job has {left:.0f} s left after its setup, less than resources.signal_s "
            f"({resources.signal_s}); it trains only briefly, so raise resources.timeout_min"
        )
    return max(left - resources.signal_s, min(MIN_TRAINING_S, left / 2))


def extra_seconds(resources: Resources) -> float:
    """Query how much longer the job may train: its time limit may have been raised, or it may have been suspended."""
    more = _query_seconds_left() - resources.signal_s
    return more if more > _SLACK_S else 0.0


def has_reached_time_limit(resources: Resources) -> bool:
    """Query whether this job is so near its time limit that SLURM may have sent its signal, and is not preempted."""
    job = _query_job_fields()
    if not job or job.get("PreemptTime", "None") != "None":
        return False
    return _parse_seconds_left(job) <= resources.signal_s + _EARLY_SIGNAL_S + _SLACK_S


def is_job_cancelled() -> bool:
    """Query whether a user has cancelled this job. ``scontrol requeue`` would revive even a cancelled job.

    A job that is being terminated is COMPLETING, whatever the cause. A time limit sets Reason and a preemption sets
    PreemptTime; scancel sets neither (20.11 to 26.05). A job that SLURM has already requeued may look the same, and
    needs no action either.
    """
    job = _query_job_fields()
    unexplained = job.get("Reason") == job.get("PreemptTime", "None") == "None"
    return unexplained and job.get("JobState") in {"COMPLETING", "CANCELLED"}


def _seconds_left(resources: Resources) -> float:
    """Return the seconds until the job's time limit, without querying SLURM if possible.

    SLURM_JOB_END_TIME exists since 23.02. On older versions, the job is assumed to have the time it requested, counted
    from the start of its batch script, unless ``--time-min`` let SLURM choose.
    """
    limit, end = 60.0 * resources.timeout_min, os.environ.get("SLURM_JOB_END_TIME", "")
    if end.isdecimal():
        left = int(end) - time.time()
    elif {"time-min", "time_min"} & resources.sbatch.keys():
        left = _query_seconds_left()
    else:
        left = limit - _script_age()
    return left if left > 0 else _query_seconds_left() or limit  # a running job cannot be past its limit


def _script_age() -> float:
    """Return the seconds since the batch script started; 0 if its process is not visible, as in a container.

    The script leads the job's process group, and its file is called slurm_script (20.11 to 26.05).
    """
    leader = Path("/proc", str(os.getpgrp()))
    try:
        if b"/slurm_script\0" not in (leader / "cmdline").read_bytes():
            return 0.0
        ticks = int((leader / "stat").read_bytes().rpartition(b")")[2].split()[19])  # starttime in proc(5)
    except OSError:
        return 0.0
    return time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")


def _query_seconds_left() -> float:
    """Query the seconds until the job's time limit; 0 if SLURM does not report them."""
    return _parse_seconds_left(_query_job_fields())


def _parse_seconds_left(job: dict[str, str]) -> float:
    if job.get("TimeLimit") == "UNLIMITED":
        return math.inf
    try:  # unlike EndTime, these depend neither on a time zone nor on SLURM_TIME_FORMAT
        return max(0.0, float(parse_seconds(job["TimeLimit"]) - parse_seconds(job["RunTime"])))
    except (KeyError, ValueError):
        return 0.0


def _query_job_fields() -> dict[str, str]:
    """Return the fields of ``scontrol show job`` for this job, with one request; empty if SLURM does not respond."""
    number = os.environ.get("SLURM_JOB_ID", "")
    for line in probes.run_with_timeout(
        ("scontrol", "--oneliner", "show", "job", number), _QUERY_TIMEOUT_S
    ).out.splitlines():
        if line.startswith(f"JobId={number} "):  # an array's last task has the array's id, which lists all tasks
            words = line.partition(" UserId=")[2].split()  # user-supplied text precedes and follows SLURM's fields
            return {key: value for key, _, value in (word.partition("=") for word in reversed(words))}
    return {}
