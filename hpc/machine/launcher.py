"""Detect the launcher that started this process, and the world size that it announced.

mpiexec and srun start MPI ranks. Launchers of torch.distributed (torchrun, accelerate, deepspeed) do not.
The tasks of srun can also do without MPI (`srun_step.py`).
"""

import os
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from structlearn.hpc.machine.srun_step import SrunStep, detect_srun_step, is_port
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import ConfigError

RANKS_VARIABLE: Final = "STRUCTLEARN_RANKS"
"""Environment variable of ranks that ``structlearn train --ranks N`` started."""


@dataclass(frozen=True)
class LaunchInfo:
    """The world size and rank that a launcher announced in the environment."""

    variable: str
    """Environment variable that gives the number of ranks."""
    ranks: int
    rank: int | None
    """This process's rank, if the launcher provides it."""
    certain: bool = True
    """False if the number may be that of a SLURM allocation, seen by a batch script that starts its own ranks."""
    torch_launcher: str = ""
    """Name of the launcher if it is one of torch.distributed, whose processes have no MPI; otherwise empty."""
    srun_step: SrunStep | None = None
    """The step, if the ranks are tasks of srun."""

    @property
    def has_peers(self) -> bool:
        """Whether a launcher has started other ranks, which this one has to join."""
        return self.certain and self.ranks > 1


# The launcher closest to the process comes first: an mpiexec inside a SLURM job counts, not the job.
_VARIABLES = (
    ("OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_RANK"),
    ("PMI_SIZE", "PMI_RANK"),
    ("SLURM_NTASKS", "SLURM_PROCID"),
)

_TORCHRUN, _DEEPSPEED = "TORCHELASTIC_RUN_ID", "CROSS_RANK"
TORCH_VARIABLES: Final = ("WORLD_SIZE", "RANK", "LOCAL_RANK", "LOCAL_WORLD_SIZE", _TORCHRUN, _DEEPSPEED)
"""Variables by which launchers of torch.distributed describe their processes."""


def detect_launch(environ: Mapping[str, str] = os.environ) -> LaunchInfo | None:
    """Return what the launcher announced, or None if the process was started without one.

    Without this check, a mismatch of launcher and MPI library (srun without ``--mpi=pmi2``, one library's mpiexec with
    the other's wheel) would silently start N single-rank runs that all write the same checkpoint.

    Raises:
        ConfigError: a variable is invalid, or one that torch.distributed needs is missing.
    """
    launch = _detect_mpi_launch(environ)
    if not (launcher := _detect_torch_launcher(environ, launch)):
        return launch
    size, rank, port = int(environ["WORLD_SIZE"]), environ.get("RANK", ""), environ.get("MASTER_PORT", "")
    valid = {
        "RANK": rank.isdecimal() and int(rank) < size,
        "MASTER_ADDR": bool(environ.get("MASTER_ADDR")),
        "MASTER_PORT": is_port(port),
        **{name: environ.get(name, "0").isdecimal() for name in ("LOCAL_RANK", "LOCAL_WORLD_SIZE")},
    }
    if wrong := [f"{name}={environ[name]!r}" if name in environ else f"no {name}" for name in valid if not valid[name]]:
        raise ConfigError(
            f"this is one of {size} processes started by {launcher} (WORLD_SIZE={size}), but with {', '.join(wrong)} "
            f"it cannot find the others. Start it with torchrun, with --ranks {size} (in Python: ranks={size}), or "
            f"under mpiexec or srun. If it should work alone, unset WORLD_SIZE"
        )
    return LaunchInfo("WORLD_SIZE", size, int(rank), torch_launcher=launcher)


def needs_mpi_message(what: str, torch_launcher: str, ranks: int, remedy: str) -> str:
    """Return the error message for something that needs MPI, on ranks that have connected without it."""
    return (
        f"{what} needs MPI, but this is one of {ranks} processes started by {torch_launcher}, which have none. "
        f"{remedy}, or start it with --ranks {ranks}, mpiexec or srun with the --mpi plugin of mpi4py's library"
    )


def _detect_torch_launcher(environ: Mapping[str, str], mpi: LaunchInfo | None) -> str:
    """Return the name of the torch.distributed launcher that started this process and others; else an empty string."""
    size = environ.get("WORLD_SIZE", "")
    if not size.isdecimal() or int(size) < 2 or not ("RANK" in environ or "LOCAL_RANK" in environ):
        return ""
    if _TORCHRUN not in environ and _DEEPSPEED not in environ:
        # Job scripts often export these variables for other programs. The ranks are those of mpiexec or srun.
        under_mpi = mpi is not None and (mpi.certain or mpi.ranks > 1 or "SLURM_STEP_ID" in environ)
        return "" if under_mpi else "torchrun or a similar launcher"
    # The only child of each MPI task can take its place, unless it needs a descriptor that it has not inherited.
    only_child = environ.get("LOCAL_WORLD_SIZE") == "1" and "PMI_FD" not in environ
    if only_child and mpi is not None and mpi.has_peers and mpi.ranks == int(size):
        return ""
    name = "torchrun" if _TORCHRUN in environ else "deepspeed"
    return f"accelerate launch, through {name}" if "ACCELERATE_MIXED_PRECISION" in environ else name


def _detect_mpi_launch(environ: Mapping[str, str]) -> LaunchInfo | None:
    for size_name, rank_name in _VARIABLES:
        if size_name not in environ:
            continue
        size, rank = environ[size_name], environ.get(rank_name, "")
        if not size.isdigit() or int(size) < 1:
            raise ConfigError(f"{size_name}: got {size!r} in the environment, but it is a number of ranks; unset it")
        certain = size_name != "SLURM_NTASKS" or "PMIX_RANK" in environ  # srun --mpi=pmix sets no size of its own
        number = int(rank) if rank.isdigit() else None
        step = detect_srun_step(environ, number, int(size))
        if step is not None and step.has_master_address:
            certain = True
        return LaunchInfo(size_name, int(size), number, certain, srun_step=step)
    return None


class WorldSizeMismatchError(ConfigError):
    """MPI's world size differs from the one that the launcher announced. Every rank raises this error."""


def world_size_mismatch(launch: LaunchInfo, found: int) -> WorldSizeMismatchError:
    """Return the error for an announced world size that MPI did not find."""
    remedies = {
        "SLURM_NTASKS": "start with srun --mpi=pmi2 (MPICH) or --mpi=pmix (Open MPI), "
        "or with --ranks N to use this machine alone",
        "PMI_SIZE": "use the mpiexec of the MPI library that mpi4py was built for, "
        "or srun with the --mpi plugin of that library",
        "OMPI_COMM_WORLD_SIZE": "use the mpiexec of the MPI library that mpi4py was built for",
    }
    return WorldSizeMismatchError(
        f"{launch.variable}={launch.ranks}: the launcher promised {format_count(launch.ranks, 'rank')}, "
        f"but MPI found {found}; each would train alone and overwrite the others. To fix it, "
        f"{remedies[launch.variable]} (structlearn doctor shows the pairing)"
    )
