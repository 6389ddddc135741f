"""What srun tells its tasks about their step. With that, they can connect without MPI."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

_FIRST_SPECIAL_STEP: Final = 0xFFFFFFF0
"""From this id on, a step is a batch script or the shell of salloc, which is one process."""
_MPI_VARIABLES: Final = (
    "PMI_SIZE", "PMIX_RANK", "PMI_CONTROL_PORT", "PALS_RANKID", "OMPI_COMM_WORLD_SIZE", "I_MPI_PMI_LIBRARY",
)  # fmt: skip
"""One of these is set if an MPI library can learn of the other tasks."""
_NAME_VARIABLES: Final = ("SLURM_JOB_ID", "SLURM_RESTART_COUNT", "SLURM_STEP_ID")


@dataclass(frozen=True)
class SrunStep:
    """A step of several tasks. All of them see the same values."""

    name: str
    """Differs from that of any other step, also of the same job before it was requeued."""
    one_node: bool
    has_mpi_plugin: bool
    has_master_address: bool
    """Whether WORLD_SIZE, MASTER_ADDR and MASTER_PORT are exported for these tasks, as for plain PyTorch."""


def detect_srun_step(environ: Mapping[str, str], rank: int | None, ranks: int) -> SrunStep | None:
    """Return the step whose tasks are these ranks, or None if srun has not started them."""
    step_id = environ.get("SLURM_STEP_ID", "")
    if not step_id.isdecimal() or int(step_id) >= _FIRST_SPECIAL_STEP:
        return None
    if ranks == 1 or environ.get("SLURM_NTASKS") != str(ranks) or environ.get("SLURM_PROCID") != str(rank):
        return None
    if "SLURM_PTY_PORT" in environ and step_id == "0":  # the shell of srun --pty; its later steps inherit the variable
        return None
    has_address = bool(environ.get("MASTER_ADDR")) and is_port(environ.get("MASTER_PORT", ""))
    return SrunStep(
        name=".".join(environ.get(name, "0") for name in _NAME_VARIABLES),
        one_node=environ.get("SLURM_STEP_NUM_NODES") == "1",
        has_mpi_plugin=any(name in environ for name in _MPI_VARIABLES),
        has_master_address=has_address and environ.get("WORLD_SIZE") == str(ranks),
    )


def is_port(text: str) -> bool:
    """Return whether a text is the number of a TCP port."""
    return text.isdecimal() and int(text) < 2**16
