"""Run SLURM's commands.

Queries (squeue, scontrol, ...) go to the right cluster, whose configuration is parsed here. sbatch gets an environment
that cannot override the script's options.
"""

import base64
import json
import os
import re
import shlex
import shutil
import subprocess
import zlib
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

from structlearn.hpc.runtime.console import print_notice
from structlearn.hpc.runtime.errors import RunError
from structlearn.jobs.ranks import probes
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.state.job_names import CLUSTER_VARIABLE

_TIMEOUT_S: Final = 60.0
_DATABASE_TIMEOUT_S: Final = 10.0
"""Timeout for a query to SLURM's database. Jobs can be submitted without the database."""
_FILTER_VARIABLES: Final = re.compile(r"SQUEUE_(ACCOUNT|LICENSES|NAMES|PARTITION|QOS|STATES|USERS)|SCANCEL_\w+")
"""Variables that make squeue and scancel skip jobs, even those named explicitly (their manuals, 20.11 to 26.05)."""
_SBATCH_TIMEOUT_S: Final = 300.0
"""Timeout for sbatch, which itself retries for two minutes while the controller's queue is full."""
_JOB_PREFIXES: Final = ("SLURM_", "SRUN_", "SUBMITIT_", "PMI_", "PMIX_", CLUSTER_VARIABLE)
_NODE_VARIABLES: Final = ("SLURM_CONF", "SLURM_CONF_SERVER", "KRB5CCNAME")
"""Variables with which sbatch reaches the controller from this machine."""
SUBMIT_ENVIRONMENT_VARIABLE: Final = "STRUCTLEARN_SUBMIT_ENVIRONMENT"
"""Carries the whole environment of ``submit`` from job to job. That may hold secrets, so it is kept in no file, and is
hidden from the ranks, whose code may log its variables. Queued jobs have it: keep its name and its encoding."""
_SETTINGS_VARIABLE: Final = f"{SUBMIT_ENVIRONMENT_VARIABLE}_SETTINGS"
"""For a job that lacks that variable: the names of the user's settings that look like SLURM's own variables."""
_MAX_VARIABLE_LENGTH: Final = 130_000
"""Linux starts no program with a variable of more than 128 KiB."""
_IMPLICIT_OPTIONS: Final = ("array", "clusters", "error", "export", "no-requeue", "requeue", "wait")
"""Options whose absence from a script is deliberate, too."""
_MEMORY_VARIABLES: Final = ("SBATCH_MEM_PER_NODE", "SBATCH_MEM_PER_CPU", "SBATCH_MEM_PER_GPU")
_THREAD_VARIABLES: Final = ("SBATCH_HINT", "SLURM_HINT", "SBATCH_THREADS_PER_CORE")
_OPTION_VARIABLES: Final = {
    "array": ("SBATCH_ARRAY_INX",), "bb": ("SBATCH_BURST_BUFFER",), "clusters": ("SBATCH_CLUSTERS", "SLURM_CLUSTERS"),
    "cpu-freq": ("SBATCH_CPU_FREQ_REQ",), "cpus-per-task": ("SBATCH_CPUS_PER_GPU",),
    "gpus-per-node": ("SBATCH_GPUS_PER_NODE", "SBATCH_GPUS_PER_TASK"),
    "hint": _THREAD_VARIABLES, "mem": _MEMORY_VARIABLES,
    "mem-per-cpu": _MEMORY_VARIABLES, "mem-per-gpu": _MEMORY_VARIABLES, "segment": ("SBATCH_SEGMENT_SIZE",),
    "switches": ("SBATCH_REQ_SWITCH", "SBATCH_WAIT4SWITCH"), "threads-per-core": _THREAD_VARIABLES,
    "time": ("SBATCH_TIMELIMIT",), "verbose": ("SBATCH_DEBUG",),
}  # fmt: skip
"""Variables that override or conflict with an option, where the name is not simply SBATCH_OPTION (sbatch's source,
20.11 to 26.05).
"""
_SUBMIT_LIMIT: Final = re.compile(r"\w*(?:Max|Grp)SubmitJob\w*|Too many simultaneous jobs in queue")
"""SLURM's names for the limits of associations and QOS on jobs in the queue, such as AssocMaxSubmitJobLimit. sbatch
prints them before its last line, which is the same for limits of time and size (seen in 22.05). The sentence is
that of TACC's submit filter."""
_NO_ANSWER: Final = re.compile(
    r"timed out|Unable to contact slurm controller|Zero Bytes were transmitted|Unexpected message received"
    r"|Message (send|receive) failure|Connection reset|Broken pipe",
    re.IGNORECASE,
)
"""sbatch's errors of communication. A busy controller may queue the jobs after sbatch has given up waiting for it."""


class SlurmCommandError(RunError):
    """A SLURM command has failed or timed out. `problem` is SLURM's own message, if it gave one."""

    def __init__(self, command: str, problem: str) -> None:
        super().__init__(f"{command}: {problem}; check that SLURM responds (sinfo), or use another --cluster")
        self.problem = problem


def run_slurm_command(*command: str, cluster: str = "") -> str:
    """Run a SLURM command against a cluster (empty: the default one), and return its output.

    Raises:
        SlurmCommandError: the command fails, or does not respond within a minute.
        RunError: it is missing.
    """
    require_command(command[0])
    result = probes.run_with_timeout(command, _TIMEOUT_S, cluster_environment(cluster))
    if not result.ok:
        raise SlurmCommandError(command[0], result.problem)
    return result.out


def require_command(command: str) -> None:
    """Raise RunError if a SLURM command is not on the PATH."""
    if shutil.which(command) is None:
        raise RunError(
            f"{command}: not found, so there is no SLURM here; use --cluster local, or log in to the cluster"
        )


def cluster_environment(cluster: str) -> dict[str, str]:
    """Return the environment that points squeue, scancel, scontrol and sinfo at a cluster (empty: the default one).

    All of them read SLURM_CLUSTERS (20.11 to 26.05). They look the name up in SLURM's database, which may be down, so
    the variable is not set for this machine's own cluster. Their output may contain a line "CLUSTER: NAME".
    """
    env = {key: value for key, value in os.environ.items() if not _FILTER_VARIABLES.fullmatch(key)}
    if not cluster:
        return env
    env.pop("SLURM_CLUSTERS", None)
    here = parse_slurm_config(probes.run_with_timeout(("scontrol", "show", "config"), _TIMEOUT_S, env).out).get(
        "ClusterName"
    )
    return env if cluster == here else env | {"SLURM_CLUSTERS": cluster}


def parse_slurm_config(text: str) -> dict[str, str]:
    """Parse the output of ``scontrol show config`` into keys and values."""
    pairs = (line.partition("=") for line in text.splitlines())
    return {key.strip(): value.strip() for key, _, value in pairs if key.strip() and value}


def requested_clusters(resources: Resources) -> str:
    """Return the clusters that jobs may go to, in sbatch's syntax: "a", "a,b" or "all"; empty for the default one.

    `resources` takes precedence over the environment, where sbatch prefers SLURM_CLUSTERS (its source, 20.11 to 26.05).
    """
    shell = os.environ.get("SLURM_CLUSTERS") or os.environ.get("SBATCH_CLUSTERS")
    return str(resources.sbatch.get("clusters", resources.sbatch.get("cluster", shell)) or "")


def pin_clusters(resources: Resources) -> Resources:
    """Copy the environment's choice of clusters into the resources, so that they mean the same in another shell."""
    if not (clusters := requested_clusters(resources)):
        return resources
    others = {key: value for key, value in resources.sbatch.items() if key != "cluster"}
    return replace(resources, sbatch=others | {"clusters": clusters})


def registered_clusters() -> list[str]:
    """Return the clusters that have a controller in SLURM's database; empty if the database does not respond."""
    line = ("sacctmgr", "--noheader", "--parsable2", "show", "clusters", "format=cluster,controlhost")
    rows = (row.partition("|") for row in probes.run_with_timeout(line, _DATABASE_TIMEOUT_S).out.splitlines())
    return [name for name, _, host in rows if host]


def cluster_configs(resources: Resources) -> list[dict[str, str]]:
    """Return the configuration of each cluster that jobs may go to. Like sbatch, skip those that do not respond.

    Raises:
        RunError: no cluster responds.
    """
    clusters = requested_clusters(resources)
    found, problems = [], []
    for cluster in (registered_clusters() if clusters == "all" else []) or clusters.split(","):
        try:
            found.append(parse_slurm_config(run_slurm_command("scontrol", "show", "config", cluster=cluster)))
        except RunError as error:
            problems.append(error)
    if found:
        return found
    if clusters:
        raise RunError(
            f"resources.sbatch.clusters (or SLURM_CLUSTERS, SBATCH_CLUSTERS): got {clusters!r}, but no such cluster "
            f"responds; name one from SLURM's database ({', '.join(registered_clusters()) or 'it lists none'}), "
            f"or leave it out"
        )
    raise problems[0]


def array_size_limit(config: Mapping[str, str]) -> tuple[int, str]:
    """Return (the maximum number of jobs in an array, the setting that decides it) from a cluster's settings.

    MaxArraySize limits the indices, and max_array_tasks their number (slurm.conf, 20.11 to 26.05).
    """
    size = config.get("MaxArraySize", "")
    limits = [(int(size) if size.isdigit() else 1000, "MaxArraySize")]
    if tasks := re.search(r"max_array_tasks=(\d+)", config.get("SchedulerParameters", ""), re.IGNORECASE):
        limits.append((int(tasks[1]), "max_array_tasks"))
    limit, setting = min(limits)
    return max(1, limit), setting


class QueueFullError(RunError):
    """SLURM accepts no more jobs from this user or account until some have finished."""


def submit_environment() -> dict[str, str]:
    """Return the environment of the user's command. In a sweep's job, that is the one from which the job descends.

    The job's own will not do. It has the results of `resources.setup`, which the next job runs again, and SLURM's
    variables cannot be told from the user's. Any other job passes on its own without SLURM's variables, which srun
    would read as options of the new job.
    """
    if packed := os.environ.get(SUBMIT_ENVIRONMENT_VARIABLE):
        env: dict[str, str] = json.loads(zlib.decompress(base64.b64decode(packed)))
    elif "SLURM_JOB_ID" in os.environ:
        env = {key: value for key, value in os.environ.items() if not _is_job_variable(key)}
    else:
        env = dict(os.environ)
    return env | {key: os.environ[key] for key in _NODE_VARIABLES if key in os.environ}


def _is_job_variable(key: str) -> bool:
    is_setting = key.startswith("PMIX_MCA_") or key in os.environ.get(_SETTINGS_VARIABLE, "").split()
    return key.startswith((*_JOB_PREFIXES, _SETTINGS_VARIABLE)) and not is_setting


def settings_lines() -> list[str]:
    """Return the line of a batch script that names the user's SLURM settings, if any, without their values."""
    names = sorted(key for key in submit_environment() if key.startswith(_JOB_PREFIXES) and key not in _NODE_VARIABLES)
    return [f"export {_SETTINGS_VARIABLE}={shlex.quote(' '.join(names))}"] if names else []


def sbatch_environment(options: Iterable[str]) -> dict[str, str]:
    """Return the environment for sbatch, given the long names of the options that the script sets.

    Environment variables take precedence over ``#SBATCH`` lines (sbatch's manual, 20.11 to 26.05), so the variables for
    these options are removed. Others, such as an account set in a shell's start-up file, are the user's choice.
    """
    hidden: set[str] = set()
    for option in (each.replace("_", "-") for each in (*_IMPLICIT_OPTIONS, *options)):
        hidden.update(_OPTION_VARIABLES.get(option, [f"SBATCH_{option.upper().replace('-', '_')}"]))
    whole = submit_environment()
    env = {key: value for key, value in whole.items() if key not in hidden}
    packed = base64.b64encode(zlib.compress(json.dumps(whole).encode())).decode()
    if len(packed) > _MAX_VARIABLE_LENGTH:
        print_notice(
            "the environment is too large to pass on, so jobs that these jobs submit will run resources.setup on top "
            "of its own results; unset the largest variables"
        )
        return env
    return env | {SUBMIT_ENVIRONMENT_VARIABLE: packed}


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
    raise _unknown_outcome_error(f"got {output.strip()!r}, but no job id")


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
            timeout=_SBATCH_TIMEOUT_S, check=False, executable=shutil.which("sbatch"),  # by this machine's PATH
        )  # fmt: skip
    except subprocess.TimeoutExpired:
        raise _unknown_outcome_error(f"no response within {_SBATCH_TIMEOUT_S:g} s") from None
    if not done.returncode:
        return done.stdout
    if limit := _SUBMIT_LIMIT.search(done.stderr + done.stdout):
        raise QueueFullError(f"SLURM accepts no more of your jobs for now ({limit[0]})")
    lines = done.stderr.strip().splitlines()
    output = "; ".join(lines[-2:]) or f"it ended with code {done.returncode}"
    if done.returncode < 0 or not lines or _NO_ANSWER.search(lines[-1]):
        raise _unknown_outcome_error(output.removeprefix("sbatch: "))
    if "Invalid generic resource" in done.stderr:
        output += (
            "; choose a resources.partition that has the requested GPUs, "
            "or submit with --resources.gpus_per_rank 0 to train on CPUs"
        )
    raise RunError(f"SLURM rejected the jobs: {output}")


def _unknown_outcome_error(problem: str) -> RunError:
    """Return the error for an sbatch that has neither accepted nor rejected the jobs.

    A job finds its runs in a file that is named by its id. Without the id there is no such file, so it trains nothing.
    """
    return RunError(
        f"sbatch: {problem}. The jobs may be queued all the same, but then they end without training anything; squeue "
        f"shows them. When SLURM responds (sinfo), repeat the command: no run is trained twice"
    )
