"""The end of the SLURM job that this process is in: when it comes, and whether a user has brought it about.

SLURM sends the signal of ``--signal`` once, up to 60 s early, and only to steps that run at that moment (sbatch's
manual and slurmctld's source, 20.11 to 26.05). Ranks that start later never hear it, so the job keeps the time, too.
"""

import math
import os
import sys
import time
from pathlib import Path
from typing import Final

from structlearn.hpc.config.times import seconds
from structlearn.hpc.output import say
from structlearn.jobs.ranks import probe
from structlearn.jobs.sweep.resources import Resources

LEAST_S: Final = 60.0
"""Seconds that a job trains at least, or half of its time if that is less. A job with a long setup would else go back
into the queue for ever, without a step."""
_ANSWER_S: Final = 5.0
"""Time limit for a question to SLURM: the time for a checkpoint runs out meanwhile."""
_SLACK_S: Final = 10.0
"""Seconds by which SLURM's count of a job's time may differ from the job's own, without a change of the limit."""


def seconds_to_train(resources: Resources) -> float:
    """Return the seconds from now until the job's ranks have to be told to stop."""
    left = _left(resources)
    if left <= resources.signal_s:
        say(
            f"structlearn: the job has {left:.0f} s left after its setup, less than resources.signal_s "
            f"({resources.signal_s}); it trains only briefly, so raise resources.timeout_min",
            sys.stderr,
        )
    return max(left - resources.signal_s, min(LEAST_S, left / 2))


def extension(resources: Resources) -> float:
    """Ask SLURM how many seconds more the job may train: its limit may have been raised, or it was suspended."""
    more = _left_by_slurm() - resources.signal_s
    return more if more > _SLACK_S else 0.0


def cancelled_in_slurm() -> bool:
    """Ask SLURM whether a user has cancelled the job. ``scontrol requeue`` would bring it back even then.

    A job that is being ended is COMPLETING, whatever ends it. But a time limit leaves a reason, and a preemption its
    time; scancel leaves neither (20.11 to 26.05). A job that SLURM has requeued may look the same, and needs nothing.
    """
    job = _described()
    unexplained = job.get("Reason") == job.get("PreemptTime", "None") == "None"
    return unexplained and job.get("JobState") in {"COMPLETING", "CANCELLED"}


def _left(resources: Resources) -> float:
    """Return the seconds until the job's time limit, without a request to SLURM if that is possible.

    SLURM_JOB_END_TIME is set since 23.02. Before that, the job is taken to have the time that it asked for, from the
    start of its batch script, unless ``--time-min`` has let SLURM choose.
    """
    limit, end = 60.0 * resources.timeout_min, os.environ.get("SLURM_JOB_END_TIME", "")
    if end.isdecimal():
        left = int(end) - time.time()
    elif {"time-min", "time_min"} & resources.sbatch.keys():
        left = _left_by_slurm()
    else:
        left = limit - _script_age()
    return left if left > 0 else _left_by_slurm() or limit  # the job runs, so a time that is over may be wrong


def _script_age() -> float:
    """Return the seconds since the batch script began; 0 if it cannot be seen, as in a container.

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


def _left_by_slurm() -> float:
    """Ask SLURM for the seconds until the job's time limit; 0 if it does not say."""
    job = _described()
    if job.get("TimeLimit") == "UNLIMITED":
        return math.inf
    try:  # unlike EndTime, these depend neither on a time zone nor on SLURM_TIME_FORMAT
        return max(0.0, float(seconds(job["TimeLimit"]) - seconds(job["RunTime"])))
    except (KeyError, ValueError):
        return 0.0


def _described() -> dict[str, str]:
    """Return the fields of ``scontrol show job`` for this job, in one request; none if SLURM does not answer."""
    number = os.environ.get("SLURM_JOB_ID", "")
    for line in probe.ask(("scontrol", "--oneliner", "show", "job", number), _ANSWER_S).out.splitlines():
        if line.startswith(f"JobId={number} "):  # an array's last task has the array's number, and is told of all
            words = line.partition(" UserId=")[2].split()  # the user's own text stands before and after SLURM's fields
            return {key: value for key, _, value in (word.partition("=") for word in reversed(words))}
    return {}
