"""Names of SLURM jobs: 12, 12_3 in an array, and 12_3@beta at a site with several clusters.

Each cluster numbers its jobs independently, so an id alone may be ambiguous.
"""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

CLUSTER_VARIABLE: Final = "STRUCTLEARN_JOB_CLUSTER"
"""Environment variable that tells a job the cluster part of its name. SLURM_CLUSTER_NAME cannot serve: it is also set
where names have no cluster, and a federation may start a job on another cluster than the one that accepted it.
"""


def join_job_name(number: str, cluster: str) -> str:
    """Return the name of a job. Its cluster may be empty."""
    return f"{number}@{cluster}" if cluster else number


def split_job_name(name: str) -> tuple[str, str]:
    """Return (the job id for SLURM's commands, the cluster or an empty string)."""
    number, _, cluster = name.partition("@")
    return number, cluster


def group_by_cluster(names: Iterable[str]) -> dict[str, list[str]]:
    """Return the job ids for SLURM's commands, grouped by cluster."""
    found: dict[str, list[str]] = {}
    for number, cluster in map(split_job_name, names):
        found.setdefault(cluster, []).append(number)
    return found


def current_job_name(environ: Mapping[str, str]) -> str:
    """Return the name of the job that has this environment."""
    array, index = environ.get("SLURM_ARRAY_JOB_ID"), environ.get("SLURM_ARRAY_TASK_ID")
    return join_job_name(
        f"{array}_{index}" if array and index else environ.get("SLURM_JOB_ID", ""), environ.get(CLUSTER_VARIABLE, "")
    )


def job_log_path(logs: Path, name: str) -> Path:
    """Return the output file of a job's batch script. An array whose name includes a cluster has its own folder."""
    number, cluster = split_job_name(name)
    folder = logs / join_job_name(number.partition("_")[0], cluster) if cluster else logs
    return folder / f"{number}_0_log.out"
