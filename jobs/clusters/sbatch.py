"""Hand a batch script to sbatch, in an environment that leaves the script's options as they are."""

import os
import re
import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from structlearn.hpc.errors import RunError
from structlearn.jobs.sweep import jobname

_TIMEOUT_S: Final = 300.0
"""Time limit of sbatch, which tries for two minutes while the controller has no room."""
_OF_JOBS: Final = ("SLURM_", "SRUN_", "SUBMITIT_", "PMI_", "PMIX_", jobname.CLUSTER)
_OF_SITES: Final = frozenset({"SLURM_CONF", "SLURM_CONF_SERVER"})
_ALWAYS: Final = ("array", "clusters", "error", "export", "no-requeue", "requeue", "wait")
"""Options that a script also decides by leaving them out."""
_MEMORY: Final = ("SBATCH_MEM_PER_NODE", "SBATCH_MEM_PER_CPU", "SBATCH_MEM_PER_GPU")
_THREADS: Final = ("SBATCH_HINT", "SLURM_HINT", "SBATCH_THREADS_PER_CORE")
_VARIABLES: Final = {
    "array": ("SBATCH_ARRAY_INX",), "bb": ("SBATCH_BURST_BUFFER",), "clusters": ("SBATCH_CLUSTERS", "SLURM_CLUSTERS"),
    "cpu-freq": ("SBATCH_CPU_FREQ_REQ",), "cpus-per-task": ("SBATCH_CPUS_PER_GPU",), "hint": _THREADS, "mem": _MEMORY,
    "mem-per-cpu": _MEMORY, "mem-per-gpu": _MEMORY, "segment": ("SBATCH_SEGMENT_SIZE",),
    "switches": ("SBATCH_REQ_SWITCH", "SBATCH_WAIT4SWITCH"), "threads-per-core": _THREADS,
    "time": ("SBATCH_TIMELIMIT",), "verbose": ("SBATCH_DEBUG",),
}  # fmt: skip
"""Variables that replace an option or exclude it, if that is not just SBATCH_ and the option's name (sbatch's source,
20.11 to 26.05)."""
_LIMIT: Final = re.compile(r"\w*(?:Max|Grp)SubmitJob\w*")
"""SLURM's names for the limits of associations and QOS on jobs in the queue, such as AssocMaxSubmitJobLimit. sbatch
prints them before its last line, which is the same for limits of time and size (seen in 22.05)."""


class FullError(RunError):
    """SLURM takes no more jobs of this user or account until some have ended."""


def environment(options: Iterable[str]) -> dict[str, str]:
    """Return sbatch's environment for a script that decides these options, given by their long names.

    sbatch's variables come before the lines of a script (its manual, 20.11 to 26.05), so those of these options are
    left out. Others, such as an account that a shell's start-up file sets, are the user's choice. Inside a job, that
    job's variables are left out, too: they would go along, and srun would take them for options.
    """
    hidden: set[str] = set()
    for option in (each.replace("_", "-") for each in (*_ALWAYS, *options)):
        hidden.update(_VARIABLES.get(option, [f"SBATCH_{option.upper().replace('-', '_')}"]))
    if "SLURM_JOB_ID" in os.environ:
        hidden |= {key for key in os.environ if key.startswith(_OF_JOBS)} - _OF_SITES
    return {key: value for key, value in os.environ.items() if key not in hidden}


def check_folder(folder: Path) -> None:
    """Raise RunError if jobs cannot write their output into a folder.

    A backslash turns all patterns of a file's name off, that of the job's number, too (sbatch, 20.11 to 26.05).
    """
    if re.search(r"[\\\n\r]", path := str(folder.absolute())):
        raise RunError(f"{path!r}: SLURM cannot write into a path with a backslash or a line break; use another folder")


def send(script: Path, env: dict[str, str]) -> tuple[str, str]:
    """Submit a script; return (the number of the job or array, its cluster if sbatch names one).

    Raises:
        FullError: the queue has no room for so many jobs.
        RunError: SLURM refuses for another reason, or does not answer.
    """
    said = _run(script, env)
    if taken := re.search(r"batch job (\d+)(?: on cluster (\S+))?", said) or re.search(r"job (\d+)()", said):
        return taken[1], taken[2] or ""
    raise RunError(f"sbatch: got {said.strip()!r}, and no job's number; see with squeue whether it took the jobs")


def room(script: Path, env: dict[str, str], refused: int) -> int:
    """Return the size of the largest array of a script that SLURM would take now, below one that it has refused.

    SLURM is asked by bisection, ten times for a thousand jobs. Rejected: to compute it from sacctmgr's tables. Limits
    of users, accounts, their parents and two QOS replace each other, and count jobs that the user may not see.
    """
    fits = 0
    while refused - fits > 1:
        size = (fits + refused) // 2
        try:
            _run(script, env, "--test-only", f"--array=0-{size - 1}")
        except FullError:
            refused = size
            continue
        except RunError:  # a test also fails while nodes are down, for which real jobs wait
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
