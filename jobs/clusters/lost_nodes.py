"""Ask SLURM which nodes of a run are lost. The other ranks may have crashed or been killed before they could tell."""

from pathlib import Path
from typing import Final

from structlearn.hpc.files.heartbeat import read_hosts
from structlearn.jobs.ranks import probes

_LIST_LOST_NODES: Final = ("sinfo", "--noheader", "--all", "--Node", "--states=down,no_respond", "--format=%n")
_TIMEOUT_S: Final = 5.0


def describe_lost_nodes(run_dir: Path) -> str:
    """Name the lost hosts of a run's last attempt; empty if SLURM knows none. A run on one host costs no request."""
    hosts = set(map(_without_domain, read_hosts(run_dir)))
    if len(hosts) < 2:
        return ""
    lost = hosts & set(map(_without_domain, probes.run_with_timeout(_LIST_LOST_NODES, _TIMEOUT_S).out.split()))
    return "; ".join(f"host {host} is lost: SLURM reports it as down or not responding" for host in sorted(lost))


def _without_domain(host: str) -> str:
    return host.partition(".")[0]
