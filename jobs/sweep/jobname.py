"""The name of a SLURM job: 12, 12_3 in an array, and 12_3@beta where there are several clusters.

Each cluster counts its jobs by itself, so a number alone may mean two jobs.
"""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

CLUSTER: Final = "STRUCTLEARN_JOB_CLUSTER"
"""The environment variable that tells a job the cluster in its name. SLURM_CLUSTER_NAME does not: it is also set where
names have no cluster, and a federation may start a job on another cluster than the one that took it."""


def joined(number: str, cluster: str) -> str:
    """Return the name of a job. Its cluster may be empty."""
    return f"{number}@{cluster}" if cluster else number


def split(name: str) -> tuple[str, str]:
    """Return (the job as SLURM's commands take it, its cluster or nothing)."""
    number, _, cluster = name.partition("@")
    return number, cluster


def by_cluster(names: Iterable[str]) -> dict[str, list[str]]:
    """Return the jobs of each cluster, as SLURM's commands take them."""
    found: dict[str, list[str]] = {}
    for number, cluster in map(split, names):
        found.setdefault(cluster, []).append(number)
    return found


def own(environ: Mapping[str, str]) -> str:
    """Return the name of the job that has this environment."""
    array, index = environ.get("SLURM_ARRAY_JOB_ID"), environ.get("SLURM_ARRAY_TASK_ID")
    return joined(f"{array}_{index}" if array and index else environ.get("SLURM_JOB_ID", ""), environ.get(CLUSTER, ""))


def log(logs: Path, name: str) -> Path:
    """Return the file with the output of a job's batch script. An array with a cluster in its name has a folder."""
    number, cluster = split(name)
    folder = logs / joined(number.partition("_")[0], cluster) if cluster else logs
    return folder / f"{number}_0_log.out"
