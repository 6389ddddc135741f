"""Submit a batch script with sbatch, in an environment that cannot override the script's options."""

import os
import re
import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from structlearn.hpc.runtime.errors import RunError
from structlearn.jobs.sweep.job_names import CLUSTER_VARIABLE

_TIMEOUT_S: Final = 300.0
"""Timeout for sbatch, which itself retries for two minutes while the controller's queue is full."""
_JOB_PREFIXES: Final = ("SLURM_", "SRUN_", "SUBMITIT_", "PMI_", "PMIX_", CLUSTER_VARIABLE)
_SITE_VARIABLES: Final = frozenset({"SLURM_CONF", "SLURM_CONF_SERVER"})
_IMPLICIT_OPTIONS: Final = ("array", "clusters", "error", "export", "no-requeue", "requeue", "wait")
"""Options whose absence from a script is deliberate, too."""
_MEMORY_VARIABLES: Final = ("SBATCH_MEM_PER_NODE", "SBATCH_MEM_PER_CPU", "SBATCH_MEM_PER_GPU")
_THREAD_VARIABLES: Final = ("SBATCH_HINT", "SLURM_HINT", "SBATCH_THREADS_PER_CORE")
_OPTION_VARIABLES: Final = {
    "array": ("SBATCH_ARRAY_INX",), "bb": ("SBATCH_BURST_BUFFER",), "clusters": ("SBATCH_CLUSTERS", "SLURM_CLUSTERS"),
    "cpu-freq": ("SBATCH_CPU_FREQ_REQ",), "cpus-per-task": ("SBATCH_CPUS_PER_GPU",),
    "hint": _THREAD_VARIABLES, "mem": _MEMORY_VARIABLES,
    "mem-per-cpu": _MEMORY_VARIABLES, "mem-per-gpu": _MEMORY_VARIABLES, "segment": ("SBATCH_SEGMENT_SIZE",),
    "switches": ("SBATCH_REQ_SWITCH", "SBATCH_WAIT4SWITCH"), "threads-per-core": _THREAD_VARIABLES,
    "time": ("SBATCH_TIMELIMIT",), "verbose": ("SBATCH_DEBUG",),
}  # fmt: skip
"""Variables that override or conflict with an option, where the name is not simply SBATCH_OPTION (sbatch's source,
20.11 to 26.05).
"""
_SUBMIT_LIMIT: Final = re.compile(r"\w*(?:Max|Grp)SubmitJob\w*")
"""SLURM's names for the limits of associations and QOS on jobs in the queue, such as AssocMaxSubmitJobLimit. sbatch
prints them before its last line, which is the same for limits of time and size (seen in 22.05)."""


class QueueFullError(RunError):
    """SLURM accepts no more jobs from this user or account until some have finished."""


def sbatch_environment(options: Iterable[str]) -> dict[str, str]:
    """Return the environment for sbatch, given the long names of the options that the script sets.

    Environment variables take precedence over ``#SBATCH`` lines (sbatch's manual, 20.11 to 26.05), so the variables for
    these options are removed. Others, such as an account set in a shell's start-up file, are the user's choice. Inside
    a job, that job's variables are removed too: the new job would inherit them, and srun would read them as options.
    """
    hidden: set[str] = set()
    for option in (each.replace("_", "-") for each in (*_IMPLICIT_OPTIONS, *options)):
        hidden.update(_OPTION_VARIABLES.get(option, [f"SBATCH_{option.upper().replace('-', '_')}"]))
    if "SLURM_JOB_ID" in os.environ:
        hidden |= {key for key in os.environ if key.startswith(_JOB_PREFIXES)} - _SITE_VARIABLES
    return {key: value for key, value in os.environ.items() if key not in hidden}


def check_log_folder(folder: Path) -> None:
    """Raise RunError if jobs cannot write their output into a folder.

    A backslash disables all patterns in an output file name, including the job id (sbatch, 20.11 to 26.05).
    """
    if re.search(r"[\\\n\r]", path := str(folder.absolute())):
        raise RunError(f"{path!r}: SLURM cannot write into a path with a backslash or a line break; use another folder")


def submit_script(script: Path, env: dict[str, str]) -> tuple[str, str]:
    """Submit a script; return (the id of the job or array, its cluster if sbatch names one).

    Raises:
        QueueFullError: the queue has no room for this many jobs.
        RunError: SLURM rejects the script for another reason, or does not respond.
    """
    output = _run_sbatch(script, env)
    if taken := re.search(r"batch job (\d+)(?: on cluster (\S+))?", output) or re.search(r"job (\d+)()", output):
        return taken[1], taken[2] or ""
    raise RunError(f"sbatch: got {output.strip()!r}, but no job id; check with squeue whether it accepted the jobs")


def largest_accepted_array(script: Path, env: dict[str, str], refused: int) -> int:
    """Return the largest array size, below the rejected size `refused`, that SLURM would accept now.

    Bisects with ``--test-only``, which takes ten requests for a thousand jobs. The size cannot be computed reliably
    from sacctmgr's tables: the limits of users, accounts, their parents and two QOS override each other, and count
    jobs that the user may not see.
    """
    fits = 0
    while refused - fits > 1:
        size = (fits + refused) // 2
        try:
            _run_sbatch(script, env, "--test-only", f"--array=0-{size - 1}")
        except QueueFullError:
            refused = size
            continue
        except RunError:  # --test-only also fails while nodes are down, whereas real jobs would wait
            pass
        fits = size
    return fits


def _run_sbatch(script: Path, env: dict[str, str], *options: str) -> str:
    line = ("sbatch", *options, str(script))
    try:
        done = subprocess.run(
            line, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace",
            timeout=_TIMEOUT_S, check=False,
        )  # fmt: skip
    except subprocess.TimeoutExpired:
        raise RunError(f"sbatch: no response within {_TIMEOUT_S:g} s; check that SLURM responds (sinfo)") from None
    if not done.returncode:
        return done.stdout
    if limit := _SUBMIT_LIMIT.search(done.stderr):
        raise QueueFullError(f"SLURM accepts no more of your jobs for now ({limit[0]})")
    output = "; ".join(done.stderr.strip().splitlines()[-2:]) or f"sbatch ended with code {done.returncode}"
    raise RunError(f"SLURM rejected the jobs: {output}")
