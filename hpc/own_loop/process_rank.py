"""`structlearn.rank` and `structlearn.world_size`, by which a script divides its data under any launcher."""

from torch import distributed

from structlearn.hpc.machine.launcher import detect_launch
from structlearn.interfaces.process_group import is_distributed


def rank() -> int:
    """Return the number of this process among the :func:`world_size` ranks, from 0."""
    if is_distributed():
        return distributed.get_rank()
    launch = detect_launch()
    if launch is None or not launch.has_peers:
        return 0
    return launch.rank or 0


def world_size() -> int:
    """Return the number of ranks of torch.distributed, or else of mpiexec, srun or torchrun; 1 without any of them.

    It waits for no other rank, so a script can call it anywhere.
    """
    if is_distributed():
        return distributed.get_world_size()
    launch = detect_launch()
    return launch.ranks if launch is not None and launch.has_peers else 1
