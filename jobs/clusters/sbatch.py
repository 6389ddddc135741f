"""Submit a batch script with sbatch, in an environment that cannot override the script's options."""

import os
import re
import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from structlearn.hpc.errors import RunError
from structlearn.jobs.sweep import jobname

_TIMEOUT_S: Final = 300.0
"""Timeout for sbatch, which itself retries for two minutes while the controller's queue is full."""
_OF_JOBS: Final = ("SLURM_", "SRUN_", "SUBMITIT_", "PMI_", "PMIX_", jobname.CLUSTER)
_OF_SITES: Final = frozenset({"SLURM_CONF", "SLURM_CONF_SERVER"})
_ALWAYS: Final = ("array", "clusters", "error", "export", "no-requeue", "requeue", "wait")
"""Options whose absence from a script is deliberate, too."""
_MEMORY: Final = ("SBATCH_MEM_PER_NODE", "SBATCH_MEM_PER_CPU", "SBATCH_MEM_PER_GPU")
_THREADS: Final = ("SBATCH_HINT", "SLURM_HINT", "SBATCH_THREADS_PER_CORE")
_VARIABLES: Final = {
    "array": ("SBATCH_ARRAY_INX",), "bb": ("SBATCH_BURST_BUFFER",), "clusters": ("SBATCH_CLUSTERS", "SLURM_CLUSTERS"),
    "cpu-freq": ("SBATCH_CPU_FREQ_REQ",), "cpus-per-task": ("SBATCH_CPUS_PER_GPU",), "hint": _THREADS, "mem": _MEMORY,
    "mem-per-cpu": _MEMORY, "mem-per-gpu": _MEMORY, "segment": ("SBATCH_SEGMENT_SIZE",),
    "switches": ("SBATCH_REQ_SWITCH", "SBATCH_WAIT4SWITCH"), "threads-per-core": _THREADS,
    "time": ("SBATCH_TIMELIMIT",), "verbose": ("SBATCH_DEBUG",),
}  # fmt: skip
"""Variables that override or conflict with an option, where the name is not simply SBATCH_OPTION (sbatch's source,
20.11 to 26.05).
"""
_LIMIT: Final = re.compile(r"\w*(?:Max|Grp)SubmitJob\w*")
"""SLURM's names for the limits of associations and QOS on jobs in the queue, such as AssocMaxSubmitJobLimit. sbatch
prints them before its last line, which is the same for limits of time and size (seen in 22.05)."""


class FullError(RunError):
    """SLURM accepts no more jobs from this user or account until some have finished."""


def environment(options: Iterable[str]) -> dict[str, str]:
    """Return the environment for sbatch, given the long names of the options that the script sets.

    Environment variables take precedence over ``#SBATCH`` lines (sbatch's manual, 20.11 to 26.05), so the variables for
    these options are removed. Others, such as an account set in a shell's start-up file, are the user's choice. Inside
    a job, that job's variables are removed too: the new job would inherit them, and srun would read them as options.
    """
    hidden: set[str] = set()
    for option in (each.replace("_", "-") for each in (*_ALWAYS, *options)):
        hidden.update(_VARIABLES.get(option, [f"SBATCH_{option.upper().replace('-', '_')}"]))
    if "SLURM_JOB_ID" in os.environ:
        hidden |= {key for key in os.environ if key.startswith(_OF_JOBS)} - _OF_SITES
    return {key: value for key, value in os.environ.items() if key not in hidden}


def check_folder(folder: Path) -> None:
    """Raise RunError if jobs cannot write their output into a folder.

    A backslash disables all patterns in an output file name, including the job id (sbatch, 20.11 to 26.05).
    """
    if re.search(r"[\\\n\r]", path := str(folder.absolute())):
        raise RunError(f"{path!r}: SLURM cannot write into a path with a backslash or a line break; use another folder")


def send(script: Path, env: dict[str, str]) -> tuple[str, str]:
    """Submit a script; return (the id of the job or array, its cluster if sbatch names one).

    Raises:
        QueueFullError: the queue has no room for this many jobs.
        RunError: SLURM rejects the script for another reason, or does not respond.
    """
    said = _run(script, env)
    if taken := re.search(r"batch job (\d+)(?: on cluster (\S+))?", said) or re.search(r"job (\d+)()", said):
        return taken[1], taken[2] or ""
    raise RunError(f"sbatch: got {said.strip()!r}, and no job's number; see with squeue whether it took the jobs")


def room(script: Path, env: dict[str, str], refused: int) -> int:
    """Return the largest array size, below the rejected size `refused`, that SLURM would accept now.

    Bisects with ``--test-only``, which takes ten requests for a thousand jobs. The size cannot be computed reliably
    from sacctmgr's tables: the limits of users, accounts, their parents and two QOS override each other, and count
    jobs that the user may not see.
    """
    fits = 0
    while refused - fits > 1:
        size = (fits + refused) // 2
        try:
            _run(script, env, "--test-only", f"--array=0-{size - 1}")
        except FullError:
            refused = size
            continue
        except RunError:  # --test-only also fails while nodes are down, whereas real jobs would wait
            pass
        fits = size
    return fits


def _run(script: Path, env: dict[str, str], *options: str) -> str:
    line = ("sbatch", *options, str(script))
    try:
        done = subprocess.run(
            line, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace",
            timeout=_TIMEOUT_S, check=False,
        )  # fmt: skip
    except subprocess.TimeoutExpired:
        raise RunError(f"sbatch: no answer within {_TIMEOUT_S:g} s; see that SLURM answers here (sinfo)") from None
    if not done.returncode:
        return done.stdout
    if limit := _LIMIT.search(done.stderr):
        raise FullError(f"SLURM takes no more of your jobs for now ({limit[0]})")
    said = "; ".join(done.stderr.strip().splitlines()[-2:]) or f"sbatch ended with code {done.returncode}"
    raise RunError(f"SLURM did not take the jobs: {said}")
