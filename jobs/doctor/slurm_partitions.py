"""Parse and describe the partitions of a SLURM cluster from the output of sinfo."""

import re
from dataclasses import dataclass, replace
from typing import Final

from structlearn.hpc.runtime.console import format_count

SINFO_COMMAND: Final = ("sinfo", "--noheader", "--exact", "--format=%P|%a|%l|%s|%F|%c %z|%m|%M|%G")
"""Lists the partitions, one line per node type. The CPU count is followed by sockets:cores:threads. Devices come last,
because the site chooses their names.
"""
GRACE_TIME_COMMAND: Final = ("scontrol", "show", "partition", "--oneliner")
"""Lists the grace times, which sinfo does not show."""
_NO_PREEMPTION: Final = frozenset({"", "OFF", "(NULL)", "N/A"})


@dataclass(frozen=True)
class Partition:
    """A partition, as sinfo lists it.

    Attributes:
        name: the partition's name.
        default: whether jobs that name no partition go here.
        state: "up" if jobs can start.
        limit: the maximum time of a job, in SLURM's format.
        max_nodes: the maximum number of nodes per job; None if unlimited.
        nodes: number of nodes.
        idle: number of idle nodes.
        out: number of nodes that are down, drained or reserved.
        cores: CPUs per node, in SLURM's format: 48, or 48+ if some nodes have more.
        memory_mb: memory per node, in the same format.
        preemption: what happens to preempted jobs: OFF, REQUEUE, CANCEL, SUSPEND, ...
        gpus: GPUs per node, such as "4 a100"; one entry per node type.
        grace_s: seconds between the preemption notice and the end of the job.
        threads: SLURM CPUs per physical core; the maximum if nodes differ.
    """

    name: str
    default: bool
    state: str
    limit: str
    max_nodes: int | None
    nodes: int
    idle: int
    out: int
    cores: str
    memory_mb: str
    preemption: str
    gpus: tuple[str, ...]
    grace_s: int = 0
    threads: int = 1

    @property
    def usable_nodes(self) -> int:
        """Number of nodes that one job can get."""
        return min(self.nodes - self.out, self.max_nodes if self.max_nodes is not None else self.nodes)

    @property
    def is_preemptible(self) -> bool:
        """Whether its jobs may be preempted."""
        return self.preemption.upper() not in _NO_PREEMPTION


def parse_partitions(sinfo: str, scontrol: str = "") -> list[Partition]:
    """Return the partitions, the default one first. sinfo prints a line for each kind of node; these are merged."""
    graces = {}
    for line in scontrol.splitlines():
        words = dict(word.split("=", 1) for word in line.split() if "=" in word)
        if "PartitionName" in words and words.get("GraceTime", "").isdigit():
            graces[words["PartitionName"]] = int(words["GraceTime"])
    found: dict[str, Partition] = {}
    for line in sinfo.splitlines():
        if one := _parse_sinfo_line(line):
            one = replace(one, grace_s=graces.get(one.name, 0))
            found[one.name] = _merge_partitions(found[one.name], one) if one.name in found else one
    return sorted(found.values(), key=lambda each: not each.default)


def _parse_sinfo_line(line: str) -> Partition | None:
    fields = [field.strip() for field in line.split("|")]
    counts = re.fullmatch(r"(\d+)/(\d+)/(\d+)/(\d+)", fields[4]) if len(fields) == 9 else None
    if counts is None or not fields[0]:
        return None
    name, state, limit, sizes, _, processors, memory, preemption, gres = fields
    cores, _, layout = processors.partition(" ")
    _, idle, out, total = map(int, counts.groups())
    most = sizes.rpartition("-")[2]
    gpus = [f"{count} {kind or 'GPU'}" for kind, count in re.findall(r"\bgpu:(?:([A-Za-z][\w.-]*):)?(\d+)", gres)]
    return Partition(
        name.removesuffix("*"),
        name.endswith("*"),
        state,
        limit,
        int(most) if most.isdigit() else None,
        total,
        idle,
        out,
        cores,
        memory,
        preemption,
        tuple(gpus),
        threads=_threads_per_core(leading_number(cores), layout),
    )


def _threads_per_core(cpus: int, layout: str) -> int:
    """Return the number of SLURM CPUs per core of a node whose layout is sockets:cores:threads.

    The thread count alone is not enough: a site may count only cores as CPUs (slurm.conf, CPUs; 20.11 to 26.05).
    """
    found = re.fullmatch(r"(\d+):(\d+):(\d+)", layout)
    return int(found[3]) if found and cpus > int(found[1]) * int(found[2]) else 1


def _merge_partitions(one: Partition, other: Partition) -> Partition:
    """Merge two sinfo lines of one partition with different node types."""
    return replace(
        one,
        nodes=one.nodes + other.nodes,
        idle=one.idle + other.idle,
        out=one.out + other.out,
        cores=_merge_counts(one.cores, other.cores),
        memory_mb=_merge_counts(one.memory_mb, other.memory_mb),
        gpus=tuple(dict.fromkeys([*one.gpus, *other.gpus])),
        threads=max(one.threads, other.threads),
    )


def _merge_counts(one: str, other: str) -> str:
    """Merge the counts of different node types as SLURM does: the smaller one, followed by a plus."""
    return one if one == other else f"{min(leading_number(one), leading_number(other))}+"


def leading_number(text: str) -> int:
    """Return the number that a text begins with; 0 if there is none."""
    found = re.match(r"\d+", text)
    return int(found[0]) if found else 0


def describe_partition(one: Partition) -> str:
    """Return a one-line description of a partition."""
    parts = [f"{format_count(one.nodes, 'node')}, {one.idle} idle" + (f", {one.out} out of service" if one.out else "")]
    gpus = " or ".join(one.gpus) or "no GPU"
    cores = "core" if one.cores == "1" else "cores"
    unit = cores if one.threads == 1 else f"CPUs ({one.threads} to a core)"
    parts.append(f"{one.cores} {unit}, {_format_memory(one.memory_mb)}, {gpus} each")
    parts.append("any time" if one.limit == "infinite" else f"at most {one.limit}")
    if one.max_nodes is not None:
        parts.append(f"at most {format_count(one.max_nodes, 'node')} a job")
    if one.is_preemptible:
        parts.append(f"jobs may be preempted ({one.preemption.lower()}, {one.grace_s} s after the notice)")
    return (
        ("default; " if one.default else "") + "; ".join(parts) + ("" if one.state == "up" else f"; it is {one.state}")
    )


def _format_memory(memory_mb: str) -> str:
    """Format memory as the value that a job can request in ``resources.mem_gb``: rounded down, in units of 1,024 MB."""
    return f"{leading_number(memory_mb) * 10 // 1024 / 10:g}{'+' if memory_mb.endswith('+') else ''} GB"
