"""Check that the processes of ``data.workers`` can fit into a node's memory. It needs no torch."""

from typing import Final

from structlearn.hpc.config.sections.data import DataConfig
from structlearn.hpc.runtime.errors import ConfigError

WORKER_BYTES: Final = 300 * 10**6
"""What a worker needs before it holds any data."""


def check_workers_fit(data: DataConfig, ranks: int, memory_bytes: int) -> None:
    """Raise ConfigError unless the workers of a node's ranks fit its memory. They may be more than its cores."""
    workers, most = getattr(data, "workers", None) or 0, memory_bytes // (ranks * WORKER_BYTES)
    if workers > most:
        raise ConfigError(
            f"data.workers: got {workers:,}, but each needs {WORKER_BYTES // 10**6} MB, and a rank has "
            f"{memory_bytes / ranks / 2**30:.1f} GB of memory; give at most {most}, or more memory (resources.mem_gb)"
        )
