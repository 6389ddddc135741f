"""Removes the differences between replicas whose devices round the optimizer's step differently.

All ranks step with the same gradient, so these differences add up slowly, and training does not amplify them.
That does not hold under PowerSGD, where each rank computes the gradient from its factors.
"""

import math
from collections.abc import Mapping
from typing import Any, Final

import torch

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.processes_adapter import RankProcesses
from structlearn.torch_utils.state_tree import flatten_state

MAX_DRIFT: Final = 1e-3
"""The largest distance from rank 0's weights that counts as rounding, as a fraction of their norm."""


def adopt_first_replica(shared: Mapping[str, Any], comm: Communicator) -> float:
    """Give all ranks the weights, weight average and optimizer state of rank 0, as a resume would. Collective.

    Args:
        shared: the shared state of a checkpoint, whose tensors are those that train.
        comm: the communicator of all ranks.

    Returns:
        The largest distance of a rank's weights from those of rank 0, as a fraction of their norm. It is infinite if
        the states differ in their shapes, or in which weights are finite.
    """
    ranks = RankProcesses(comm, "take over the weights of rank 0")
    _, tensors = flatten_state({**shared["network"], "average": shared.get("average")})
    shapes = {name: list(tensors[name].shape) for name in sorted(tensors) if tensors[name].numel()}
    if any(other != shapes for other in ranks.all_gather(shapes)):
        return math.inf
    distance = norm = 0.0
    for name in shapes:
        own = tensors[name].cpu()
        first = ranks.broadcast(own)
        if name.startswith("parameters/"):
            values = first.double()
            # A run that has diverged on all ranks must end as diverged.
            difference = torch.where(values.isfinite() | own.double().isfinite(), values - own.double(), 0.0)
            distance = math.hypot(distance, float(difference.norm()))
            norm = math.hypot(norm, float(values.nan_to_num(0.0, 0.0, 0.0).norm()))
        if not torch.equal(own, first):  # a constant may be expanded, and cannot be written
            tensors[name].copy_(first)
    drift = distance / (norm or 1.0) if math.isfinite(distance) else math.inf
    return float(max(ranks.all_gather(drift)))
