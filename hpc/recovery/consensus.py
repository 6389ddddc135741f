"""Merge the per-rank models of a checkpoint into one, to resume with a different number of ranks."""

from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from structlearn.alrao import PerUnit
from structlearn.hpc.exchange import Exchange, running_averages, weights_and_buffers
from structlearn.hpc.exchange.messages.form import keyed
from structlearn.hpc.files.checkpoint import Loaded
from structlearn.hpc.methods.average import packed
from structlearn.hpc.methods.state import load_optimizer
from structlearn.methods.ema import Average
from structlearn.structure.averaging import real_view
from structlearn.structure.spectral_norm import spectral_norms


class Mean:
    """A weighted float64 mean of the values that are successively loaded into the same tensors.

    Args:
        values: the tensors, in the layout of :func:`weights_and_buffers`.
        exchange: the strategy, which may weight slices of the values differently.
    """

    def __init__(self, values: list[torch.Tensor], exchange: Exchange) -> None:
        self._values, self._exchange = values, exchange
        self._sums = [torch.zeros_like(value, dtype=torch.float64) for value in values]
        self._constants: dict[int, torch.Tensor] | None = None
        """Copies of the values that have been the same so far, by their index."""

    def add(self, shares: list[float]) -> None:
        """Add what the tensors hold, with a weight for each slice."""
        slices = self._exchange.slices
        for total, part, share in zip(slices(self._sums), slices(self._values), shares, strict=True):
            for exact, piece in zip(total, part, strict=True):
                exact.add_(piece, alpha=share)
        if self._constants is None:
            self._constants = {index: value.clone() for index, value in enumerate(self._values)}
        else:
            self._constants = {
                index: each for index, each in self._constants.items() if each.equal(self._values[index])
            }

    def put(self) -> None:
        """Copy the mean into the tensors. Tensors that never differed stay bit-identical."""
        for index, (value, exact) in enumerate(zip(self._values, self._sums, strict=True)):
            if index not in (self._constants or {}):
                value.copy_(exact)


def take_average(loaded: Loaded, average: Average, model: nn.Module, exchange: Exchange) -> None:
    """Load the mean of a checkpoint's weight averages (``ema``, ``swa``), weighted as in :func:`load_consensus`.

    Ranks that take no steps, such as a dedicated parameter server, do not count.
    """
    ranks = []
    for rank in range(loaded.world_size):
        own = loaded.read(rank)
        shares = exchange.shares(own["exchange"], rank, loaded.world_size)
        if (kept := packed(loaded.shared, own)) and kept["steps"] and any(shares):
            ranks.append((kept, shares))
    whole = [sum(of_slice) for of_slice in zip(*(shares for _, shares in ranks), strict=True)]
    values = [  # a tied buffer has one average, and an entry under each of its names
        real_view(average.values[name]) if name in average.values else value.clone()
        for (name, _), value in keyed(model).items()
    ]
    mean, steps = Mean(values, exchange), max((kept["steps"] for kept, _ in ranks), default=0)
    for kept, shares in ranks:
        average.load_state_dict({**kept, "steps": steps})
        mean.add([share / total for share, total in zip(shares, whole, strict=True)])
    if ranks:
        mean.put()


def take_consensus(loaded: Loaded, model: nn.Module, optimizer: Optimizer, exchange: Exchange) -> int:
    """Load the consensus of a checkpoint's ranks into a model, and their mean optimizer state into an optimizer.

    Weights and float buffers are a mean weighted by the strategy (gossip: push-sum weights), or the strategy's center
    variable. The optimizer's running averages are the plain mean over the ranks with a nonzero weight. Means are taken
    in float64, by the rule of :mod:`structlearn.structure.averaging`. Every new rank reads all files, one at a time,
    and computes the same result.

    Returns:
        The total number of steps taken by the checkpoint's ranks.
    """
    mean, averages, steps = Mean(weights_and_buffers(model), exchange), list[torch.Tensor](), 0
    norms, seen = spectral_norms(model), list[list[torch.Tensor]]()
    sums, summed = list[torch.Tensor](), 0
    first: dict[str, Any] = {}
    drawn = optimizer.param_groups[0]["rates"].clone() if isinstance(optimizer, PerUnit) else None
    for rank in range(loaded.world_size):
        own = loaded.read(rank)
        first = first or own["exchange"]
        steps += own["taken"]
        shares = exchange.shares(own["exchange"], rank, loaded.world_size)
        if not any(shares):
            continue
        network = (loaded.shared if exchange.replicated else own)["network"]
        model.load_state_dict({**network["parameters"], **own["buffers"]})
        mean.add(shares)
        seen.append([torch.cat(norm.vectors) for norm in norms])
        if network["optimizer"]["state"]:  # empty for a dedicated server, and before a rank's first step
            load_optimizer(optimizer, network["optimizer"])
            averages, summed = running_averages(optimizer), summed + 1
            sums = sums or [torch.zeros_like(value, dtype=torch.float64) for value in averages]
            for exact, value in zip(sums, averages, strict=True):
                exact.add_(value)
    mean.put()
    for value, exact in zip(averages, sums, strict=True):
        value.copy_(exact / summed)
    exchange.put_centre(first, weights_and_buffers(model))
    for norm, vectors in zip(norms, zip(*seen, strict=True), strict=True):
        if not all(each.equal(vectors[0]) for each in vectors):
            norm.refit()
    if isinstance(optimizer, PerUnit) and drawn is not None:  # each rank keeps the rates that it drew
        optimizer.redraw(drawn)
    return steps
