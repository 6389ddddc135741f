"""Merge the per-rank models of a checkpoint into one, to resume with a different number of ranks."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from structlearn.alrao import PerUnit
from structlearn.hpc.exchange import Exchange, running_averages, weights_and_buffers
from structlearn.hpc.exchange.messages.flat_layout import tensors_by_key
from structlearn.hpc.files.checkpoints.manager import LoadedCheckpoint
from structlearn.hpc.methods.torch_state import load_optimizer_state
from structlearn.hpc.methods.weight_averaging import join_average_state
from structlearn.methods.ema import MovingAverage
from structlearn.schedule_free import ScheduleFreeAverage
from structlearn.torch_utils.averaging_rules import real_view
from structlearn.torch_utils.spectral_norm import spectral_norms


class WeightedMean:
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

    def write_back(self) -> None:
        """Copy the mean into the tensors. Tensors that never differed stay bit-identical."""
        for index, (value, exact) in enumerate(zip(self._values, self._sums, strict=True)):
            if index not in (self._constants or {}):
                value.copy_(exact)


def _like_model(values: Mapping[str, torch.Tensor], model: nn.Module) -> list[torch.Tensor]:
    """Return named tensors in the layout of :func:`weights_and_buffers`, with a placeholder for each missing one."""
    return [  # a tied buffer has one average, and an entry under each of its names
        real_view(values[name]) if name in values else value.clone()
        for (name, _), value in tensors_by_key(model).items()
    ]


def load_merged_average(loaded: LoadedCheckpoint, average: MovingAverage, model: nn.Module, exchange: Exchange) -> None:
    """Load the mean of a checkpoint's weight averages (``ema``, ``swa``), weighted as in :func:`load_consensus`.

    Ranks that take no steps, such as a dedicated parameter server, do not count.
    """
    ranks = []
    for rank in range(loaded.world_size):
        per_rank = loaded.read_rank_state(rank)
        shares = exchange.consensus_weights(per_rank["exchange"], rank, loaded.world_size)
        if (kept := join_average_state(loaded.shared, per_rank)) and kept["steps"] and any(shares):
            ranks.append((kept, shares))
    whole = [sum(of_slice) for of_slice in zip(*(shares for _, shares in ranks), strict=True)]
    mean = WeightedMean(_like_model(average.values, model), exchange)
    steps = max((kept["steps"] for kept, _ in ranks), default=0)
    for kept, shares in ranks:
        average.load_state_dict({**kept, "steps": steps})
        mean.add([share / total for share, total in zip(shares, whole, strict=True)])
    if ranks:
        mean.write_back()


def load_consensus(loaded: LoadedCheckpoint, model: nn.Module, optimizer: Optimizer, exchange: Exchange) -> int:
    """Load the consensus of a checkpoint's ranks into a model, and their mean optimizer state into an optimizer.

    Weights and float buffers are a mean weighted by the strategy (gossip: push-sum weights), or the strategy's center
    variable. The optimizer's running averages are the plain mean over the ranks with a nonzero weight. Means are taken
    in float64, by the rule of :mod:`structlearn.torch_utils.averaging_rules`. Every new rank reads all files,
    one at a time, and computes the same result.

    Returns:
        The total number of steps taken by the checkpoint's ranks.
    """
    mean, averages, steps = WeightedMean(weights_and_buffers(model), exchange), list[torch.Tensor](), 0
    norms, seen = spectral_norms(model), list[list[torch.Tensor]]()
    sums, summed = list[torch.Tensor](), 0
    first: dict[str, Any] = {}
    drawn = optimizer.param_groups[0]["rates"].clone() if isinstance(optimizer, PerUnit) else None
    for rank in range(loaded.world_size):
        per_rank = loaded.read_rank_state(rank)
        first = first or per_rank["exchange"]
        steps += per_rank["taken"]
        shares = exchange.consensus_weights(per_rank["exchange"], rank, loaded.world_size)
        if not any(shares):
            continue
        network = (loaded.shared if exchange.replicated else per_rank)["network"]
        model.load_state_dict({**network["parameters"], **per_rank["buffers"]})
        mean.add(shares)
        seen.append([torch.cat(norm.vectors) for norm in norms])
        if network["optimizer"]["state"]:  # empty for a dedicated server, and before a rank's first step
            load_optimizer_state(optimizer, network["optimizer"])
            averages, summed = running_averages(optimizer), summed + 1
            sums = sums or [torch.zeros_like(value, dtype=torch.float64) for value in averages]
            for exact, value in zip(sums, averages, strict=True):
                exact.add_(value)
    mean.write_back()
    for value, exact in zip(averages, sums, strict=True):
        value.copy_(exact / summed)
    exchange.copy_center_into(first, weights_and_buffers(model))
    for norm, vectors in zip(norms, zip(*seen, strict=True), strict=True):
        if not all(each.equal(vectors[0]) for each in vectors):
            norm.refit()
    if isinstance(optimizer, PerUnit) and drawn is not None:  # each rank keeps the rates that it drew
        optimizer.redraw(drawn)
    return steps


def load_schedule_free_mean(loaded: LoadedCheckpoint, average: ScheduleFreeAverage, exchange: Exchange) -> int:
    """Load the mean of the workers of a checkpoint with a Schedule-Free optimizer, in place of :func:`load_consensus`.

    Weights, optimizer state and last good state are all weighted as in evaluation, so the new average is the model that
    was evaluated. A center variable is not used: it has no lead, and its distance from the workers would move the
    average. Step counts and the learning rate are those of the last worker.

    Returns:
        The total number of steps taken by the checkpoint's ranks.
    """
    model, optimizer = average.model, average.optimizer
    taken, shares = [], {}
    for rank in range(loaded.world_size):
        per_rank = loaded.read_rank_state(rank)
        taken.append(per_rank["taken"])
        shares[rank] = exchange.consensus_weights(per_rank["exchange"], rank, loaded.world_size)
    shares = {rank: each for rank, each in shares.items() if any(each)}
    shares = {rank: each for rank, each in shares.items() if taken[rank]} or shares  # without a dedicated server
    whole = [sum(of_slice) for of_slice in zip(*shares.values(), strict=True)]
    means = [WeightedMean(each, exchange) for each in (weights_and_buffers(model), _like_model(average.values, model))]
    held: dict[tuple[str, str], torch.Tensor] = {}  # loading replaces the optimizer's tensors
    for rank, of_rank in shares.items():
        per_rank = loaded.read_rank_state(rank)
        network = (loaded.shared if exchange.replicated else per_rank)["network"]
        model.load_state_dict({**network["parameters"], **per_rank["buffers"]})
        load_optimizer_state(optimizer, network["optimizer"])
        optimizer.init_state()
        average.load_state_dict(join_average_state(loaded.shared, per_rank))
        if held:
            for key, value in _state_by_name(average).items():
                held[key].copy_(value)
        else:
            held = {key: value.clone() for key, value in _state_by_name(average).items()}
            for kind in {kind for _, kind in held}:
                named = {name: value for (name, other), value in held.items() if other == kind}
                means.append(WeightedMean(_like_model(named, model), exchange))
        for mean in means:
            mean.add([share / total for share, total in zip(of_rank, whole, strict=True)])
    for mean in means:
        mean.write_back()
    for key, value in _state_by_name(average).items():
        value.copy_(held[key])
    for norm in spectral_norms(model) if len(shares) > 1 and not exchange.replicated else ():
        norm.refit()
    return sum(taken)


def _state_by_name(average: ScheduleFreeAverage) -> dict[tuple[str, str], torch.Tensor]:
    """Return the optimizer's leads and squared gradients, by (name of the parameter, key in its state)."""
    return {
        (name, key): value
        for name, parameter in average.model.named_parameters()
        for key, value in average.optimizer.state.get(parameter, {}).items()
        if key != "step"
    }
