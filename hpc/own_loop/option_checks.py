"""Checks of `local_sgd` and `gossip` in a user's loop, before the first step."""

from collections.abc import Sequence
from typing import Any

from torch import nn

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.checks.distributed_checks import gossip_matrix_problems
from structlearn.hpc.config.run_config import Config
from structlearn.methods.facts import Context
from structlearn.methods.method import Method
from structlearn.training.compatibility import refuse_problems


def check_exchange_options(config: Config, methods: Sequence[Method], world_size: int) -> None:
    """Raise ValueError if the exchange does not fit the ranks."""
    context = Context(ranks=world_size)
    name = context.label(config.exchange)
    refuse_problems(methods, context)
    for problem in gossip_matrix_problems(config, world_size, f"{name}: matrix"):
        raise ValueError(problem)


def check_transport(config: Config, comm: Communicator) -> None:
    """Raise ValueError if the launcher's processes cannot send messages to single ranks."""
    if config.exchange.is_asynchronous and comm.size > 1 and not comm.has_channels:
        raise ValueError(
            f"{config.exchange.name} needs MPI, but these processes were started by a launcher of torch.distributed; "
            f"start them with mpiexec or srun, or use methods.local_sgd(...)"
        )


def find_difference(config: Config, methods: Sequence[Method], model: nn.Module, comm: Communicator) -> str:
    """Return how the ranks' methods or tensors differ, as an error message; empty if they do not. Collective."""
    tensors = (*model.named_parameters(), *model.named_buffers())
    mine: list[Any] = [
        repr(config.exchange),
        f"the methods {', '.join(each.name for each in methods)}",
        *(f"{name} of shape {tuple(each.shape)} in {each.dtype}" for name, each in tensors),
        "no further tensor",
    ]
    first = comm.all_gather(mine if comm.rank == 0 else None, "compare the models")[0]
    difference = next(([own, other] for own, other in zip(mine, first, strict=False) if own != other), None)
    for rank, found in enumerate(comm.all_gather(difference, "compare the models")):
        if found:
            return f"rank {rank} has {found[0]}, where rank 0 has {found[1]}; all ranks need the same model and methods"
    return ""
