"""Check the devices, the gossip matrix and fault tolerance against the number of ranks."""

from collections.abc import Iterator
from functools import partial

from structlearn.hpc.config.checks.problems import collect_problems
from structlearn.hpc.config.gossip_matrix import read_gossip_matrix
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.exchange import Gossip
from structlearn.hpc.machine.cores_and_mpi import count_cuda_devices


def device_problems(config: Config, local_ranks: int | None) -> Iterator[str]:
    """Check that there is a device for every rank."""
    if config.compute.device == "cpu" or local_ranks is None:
        return
    found = count_cuda_devices()
    if config.compute.device == "cuda" and found == 0:
        yield "compute.device: got cuda, but no CUDA device was found here; use cpu or auto"
    elif 0 < found < local_ranks and not config.compute.share_devices:
        yield (
            f"compute.device: {local_ranks} ranks on this machine, but {found} CUDA device(s); start {found} rank(s), "
            f"or set compute.share_devices: true, or compute.device: cpu"
        )


def gossip_matrix_problems(config: Config, world_size: int, key: str = "exchange.matrix") -> Iterator[str]:
    """Check that the file of a gossip matrix fits the number of ranks. Messages start with ``key``."""
    exchange = config.exchange
    if isinstance(exchange, Gossip) and exchange.peers == "matrix" and exchange.matrix is not None and world_size > 1:
        yield from collect_problems(partial(read_gossip_matrix, exchange.matrix, world_size, key))


def fault_tolerance_problems(config: Config) -> Iterator[str]:
    """Check that the exchange strategy can continue after a rank dies."""
    exchange = config.exchange
    if config.compute.fault_tolerance == "none":
        return
    needs = "compute.fault_tolerance: shrink needs exchange.name: gossip"
    if not isinstance(exchange, Gossip):
        yield (
            f"{needs}, which waits for nobody, but it is {exchange.name}; use gossip, or compute.fault_tolerance: none"
        )
    elif exchange.peers == "matrix":
        yield f"{needs} with peers that any number of ranks has, but exchange.matrix is for one number; use uniform"
