"""Run SLURM's query commands (squeue, scontrol, ...) against the right cluster, and parse its configuration."""

import os
import re
import shutil
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from structlearn.hpc.runtime.errors import RunError
from structlearn.jobs.ranks import probes
from structlearn.jobs.sweep.resources import Resources

_TIMEOUT_S: Final = 60.0
_DATABASE_TIMEOUT_S: Final = 10.0
"""Timeout for a query to SLURM's database. Jobs can be submitted without the database."""
_FILTER_VARIABLES: Final = re.compile(r"SQUEUE_(ACCOUNT|LICENSES|NAMES|PARTITION|QOS|STATES|USERS)|SCANCEL_\w+")
"""Variables that make squeue and scancel skip jobs, even those named explicitly (their manuals, 20.11 to 26.05)."""


def run_slurm_command(*command: str, cluster: str = "") -> str:
    """Run a SLURM command against a cluster (empty: the default one), and return its output.

    Raises:
        RunError: the command is missing, fails, or does not respond within a minute.
    """
    require_command(command[0])
    result = probes.run_with_timeout(command, _TIMEOUT_S, cluster_environment(cluster))
    if not result.ok:
        raise RunError(f"{command[0]}: {result.problem}; check that SLURM responds (sinfo), or use another --cluster")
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
