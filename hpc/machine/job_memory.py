"""The memory that this job may use on its node, and the folders whose files count against it."""

import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path


def is_in_memory(folder: Path, root: Path = Path("/")) -> bool:
    """Return whether a folder is on a file system in RAM, as /tmp is on nodes without a disk."""
    kinds = {}
    with suppress(OSError):  # not Linux
        for line in (root / "proc/self/mounts").read_bytes().splitlines():
            _, mount_point, kind, *_ = os.fsdecode(line).split(" ")
            kinds[Path(mount_point.replace(r"\040", " "))] = kind
    folder = folder.resolve()
    return next((kinds[path] for path in (folder, *folder.parents) if path in kinds), "") in {"tmpfs", "ramfs"}


def job_memory_bytes(environ: Mapping[str, str] = os.environ, root: Path = Path("/")) -> int:
    """Return the least of the node's memory, SLURM's allocation and the limits of this process's control groups."""
    of_node = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return min([of_node, *_slurm_limits(environ), *_cgroup_limits(root)])


def _slurm_limits(environ: Mapping[str, str]) -> Iterator[int]:
    counts = {"NODE": "1", "CPU": environ.get("SLURM_CPUS_ON_NODE", ""), "GPU": environ.get("SLURM_GPUS_ON_NODE", "")}
    for unit, count in counts.items():
        with suppress(KeyError, ValueError):
            if megabytes := int(environ[f"SLURM_MEM_PER_{unit}"]) * int(count):  # 0 stands for all of it
                yield megabytes * 2**20


def _cgroup_limits(root: Path) -> Iterator[int]:
    try:
        lines = (root / "proc/self/cgroup").read_text(encoding="utf-8").splitlines()
    except OSError:
        return
    for line in lines:
        _, controller, path = line.split(":", 2)
        name = "memory.limit_in_bytes" if controller else "memory.max"  # versions 1 and 2
        group = Path(path.lstrip("/"))
        for folder in (group, *group.parents):
            with suppress(OSError, ValueError):  # another controller, or "max"
                yield int((root / "sys/fs/cgroup" / controller / folder / name).read_text(encoding="ascii"))
