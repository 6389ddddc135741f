"""Check ``compute.backend``, and what needs MPI under a launcher that has none."""

from collections.abc import Iterator

from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.exchange import Easgd
from structlearn.hpc.machine.cores_and_mpi import count_cuda_devices
from structlearn.hpc.machine.launcher import needs_mpi_message


def backend_problems(config: Config, local_ranks: int | None) -> Iterator[str]:
    """Check the backend against the device and fault tolerance. ``local_ranks`` is None for another machine."""
    compute = config.compute
    if compute.backend in {"nccl", "gloo"} and compute.fault_tolerance == "shrink":
        yield (
            f"compute.backend: got {compute.backend}, but with compute.fault_tolerance: shrink only MPI can continue "
            f"without a rank; use auto or mpi"
        )
    elif compute.backend == "nccl" and compute.device == "cpu":
        yield "compute.backend: got nccl, which needs GPUs, but compute.device is cpu; use auto, mpi or gloo"
    elif compute.backend == "nccl" and local_ranks is not None and not count_cuda_devices():
        yield "compute.backend: got nccl, but no CUDA device was found here; use auto, mpi or gloo"


def launcher_problems(config: Config, torch_launcher: str, world_size: int) -> Iterator[str]:
    """Check that nothing needs MPI if ``torch_launcher`` (torchrun; empty if none) has started the ranks."""
    if not torch_launcher:
        return
    if config.exchange.is_asynchronous:
        what = f"exchange.name: {config.exchange.name}{' with mode: async' * isinstance(config.exchange, Easgd)}"
        yield needs_mpi_message(what, torch_launcher, world_size, "Use sync, persyn, or easgd with mode: sync")
    if config.compute.backend == "mpi":
        yield needs_mpi_message("compute.backend: mpi", torch_launcher, world_size, "Give --compute.backend auto")
