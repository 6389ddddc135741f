"""The environment variables by which the ranks of a script find each other: torchrun's, under every launcher."""

import contextlib
import random
import socket
import sys
from collections.abc import Iterator, Mapping
from typing import Final

from structlearn.hpc.machine.launcher import TORCH_VARIABLES
from structlearn.hpc.runtime.errors import RunError

_PORTS: Final = range(20_000, 29_000)
"""Below the ports that Linux gives to outgoing connections, and below PyTorch's default."""
_RANK_SOURCES: Final = {
    "srun": ("SLURM_PROCID",), "mpiexec": ("OMPI_COMM_WORLD_RANK", "PMI_RANK", "PMIX_RANK"), "torchrun": ("RANK",),
}  # fmt: skip
_TASK_VARIABLES: Final = ("SLURM_NTASKS", "SLURM_NPROCS", "SLURM_NTASKS_PER_NODE", "SLURM_PROCID", "SLURM_LOCALID")
"""They describe srun's one task on a node. Ranks that this task starts must not take them for their own."""
_STEP_PREFIXES: Final = ("PMI_", "PMIX_", "SLURM_STEP_", "SLURM_STEPID")
"""Open MPI refuses to start in a step without the first two, so they go together."""


@contextlib.contextmanager
def reserve_master_address(nodes: int) -> Iterator[dict[str, str]]:
    """Yield MASTER_ADDR and MASTER_PORT for ranks whose first runs on this machine.

    The port itself must stay free for rank 0. Other runs are kept from choosing it by an abstract Unix socket with its
    number in the name, which disappears with this process.

    Raises:
        RunError: no port is free.
    """
    for port in random.SystemRandom().sample(_PORTS, 200):
        with socket.socket(socket.AF_UNIX) as reservation:
            try:
                if sys.platform == "linux":
                    reservation.bind(f"\0structlearn-port-{port}")
                with socket.socket() as probe:
                    probe.bind(("", port))
            except OSError:
                continue
            yield {"MASTER_ADDR": socket.gethostname() if nodes > 1 else "127.0.0.1", "MASTER_PORT": str(port)}
            return
    raise RunError(f"no free port from {_PORTS[0]} to {_PORTS[-1]} on {socket.gethostname()}; try another machine")


def rank_environment(environ: Mapping[str, str], launcher: str, ranks: int, nodes: int) -> tuple[int, dict[str, str]]:
    """Return (the rank, the environment) of a process that a launcher has started; of the only rank if it is empty."""
    rank = next((int(environ[name]) for name in _RANK_SOURCES.get(launcher, ()) if name in environ), 0)
    node, local_rank = divmod(rank, ranks // nodes)
    if launcher == "srun":  # a site may distribute tasks in another order
        node, local_rank = int(environ["SLURM_NODEID"]), int(environ["SLURM_LOCALID"])
    place = {
        "RANK": rank, "WORLD_SIZE": ranks, "LOCAL_RANK": local_rank, "LOCAL_WORLD_SIZE": ranks // nodes,
        "NODE_RANK": node,
    }  # fmt: skip
    return rank, {**environ, **{name: str(value) for name, value in place.items()}}


def lone_environment(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment of a script that is to run as by hand: nothing in it says that it is a rank."""
    hidden = {*TORCH_VARIABLES, *_TASK_VARIABLES}
    return {name: value for name, value in environ.items() if not (name in hidden or name.startswith(_STEP_PREFIXES))}


def node_environment(environ: Mapping[str, str], ranks: int, nodes: int) -> tuple[int, dict[str, str]]:
    """Return (the node's index, the environment) of a process that starts the ranks of its node.

    torchrun reads the defaults of its options from the variables PET_*, also where it is the user's command.
    """
    node = int(environ["SLURM_NODEID"]) if nodes > 1 else 0
    options = {"NNODES": nodes, "NODE_RANK": node, "NPROC_PER_NODE": ranks // nodes}
    defaults = options | {name: environ[name] for name in ("MASTER_ADDR", "MASTER_PORT")}
    kept = {name: value for name, value in environ.items() if name not in _TASK_VARIABLES}
    return node, kept | {"NODE_RANK": str(node)} | {f"PET_{name}": str(value) for name, value in defaults.items()}
