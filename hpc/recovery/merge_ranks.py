"""Merge the per-rank models of a checkpoint into one, to resume with a different number of ranks."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import NamedTuple

import torch
from torch import nn
from torch.optim import Optimizer

from structlearn.hpc.exchange import Exchange, running_averages, weights_and_buffers
from structlearn.hpc.exchange.messages.flat_layout import tensors_by_key
from structlearn.hpc.files.checkpoints.manager import LoadedCheckpoint
from structlearn.hpc.methods.torch_state import load_optimizer_state
from structlearn.hpc.state.training_state import saved_average, saved_network
from structlearn.interfaces.weight_average import WeightAverage
from structlearn.torch_utils.averaging_rules import real_view
from structlearn.torch_utils.optimizer_traits import optimizer_traits
from structlearn.torch_utils.spectral_norm import spectral_norms

Shares = dict[int, list[float]]
"""The weight of each rank in a mean, for each slice of the values."""


class WeightedMean:
    """A weighted float64 mean of the values that are successively loaded into some tensors.

    Args:
        read: returns the tensors. With several slices, they are in the layout of :func:`weights_and_buffers`.
        shares: the ranks that count, with weights in any unit.
        exchange: the strategy, which may weight slices of the values differently.
    """

    def __init__(self, read: Callable[[], list[torch.Tensor]], shares: Shares, exchange: Exchange) -> None:
        self._read, self._shares, self._exchange = read, shares, exchange
        self._totals = [sum(of_slice) for of_slice in zip(*shares.values(), strict=True)]
        self._sums: list[torch.Tensor] = []
        self._constants: dict[int, torch.Tensor] = {}
        """Copies of the values that have been the same so far, by their index."""

    def _slices(self, values: list[torch.Tensor]) -> list[list[torch.Tensor]]:
        return self._exchange.slices(values) if len(self._totals) > 1 else [values]

    def add(self, rank: int) -> None:
        """Add what the tensors hold, if this rank counts."""
        if rank not in self._shares:
            return
        values = self._read()
        if not self._sums:
            self._sums = [torch.zeros_like(value, dtype=torch.float64) for value in values]
            self._constants = {index: value.clone() for index, value in enumerate(values)}
        self._constants = {index: first for index, first in self._constants.items() if first.equal(values[index])}
        slices = zip(self._slices(self._sums), self._slices(values), self._shares[rank], self._totals, strict=True)
        for sums, pieces, share, total in slices:
            for exact, piece in zip(sums, pieces, strict=True):
                exact.add_(piece, alpha=share / total)

    def write_back(self) -> None:
        """Copy the mean into the tensors. Tensors that never differed stay bit-identical."""
        if self._sums:
            for index, (value, exact) in enumerate(zip(self._read(), self._sums, strict=True)):
                value.copy_(self._constants.get(index, exact))


class _SavedRank(NamedTuple):
    steps: int
    shares: list[float]
    has_optimizer_state: bool
    """False for a dedicated server, and before a rank's first step."""
    averaged_steps: int


def load_consensus(
    loaded: LoadedCheckpoint,
    model: nn.Module,
    optimizer: Optimizer,
    exchange: Exchange,
    average: WeightAverage | None = None,
) -> int:
    """Load the consensus of a checkpoint's ranks into a model, its optimizer and its weight average.

    Weights and float buffers are a mean weighted by the strategy (gossip: push-sum weights), or the strategy's center
    variable. The average is weighted alike, over the ranks that have one. The optimizer's running averages are the
    plain mean over the ranks with a nonzero weight. Step counts and the learning rate are those of the last worker.

    If the optimizer holds the average, its state is weighted like the weights, so the new average is the model that was
    evaluated. A center variable is then not used: it has no lead, and its distance from the workers would move the
    average.

    Means are taken in float64, by the rule of :mod:`structlearn.torch_utils.averaging_rules`. Every new rank reads all
    files, one at a time, and computes the same result.

    Returns:
        The total number of steps taken by the checkpoint's ranks.
    """
    ranks = [_read_rank(loaded, rank, exchange) for rank in range(loaded.world_size)]
    shares = {rank: saved.shares for rank, saved in enumerate(ranks) if any(saved.shares)}
    has_leads = average is not None and average.in_optimizer
    if has_leads:
        shares = {rank: shares[rank] for rank in shares if ranks[rank].steps} or shares  # without a dedicated server
        of_optimizer = of_average = shares
        optimizer_traits(optimizer).init_state()
        keys = {key for state in optimizer.state.values() for key in state} - {"step"}
        means = [WeightedMean(partial(_state_like_model, optimizer, key, model), shares, exchange) for key in keys]
    else:
        of_optimizer = {rank: [1.0] for rank in shares if ranks[rank].has_optimizer_state}
        of_average = {rank: shares[rank] for rank in shares if ranks[rank].averaged_steps}
        means = [WeightedMean(partial(running_averages, optimizer), of_optimizer, exchange)]
    means.append(WeightedMean(partial(weights_and_buffers, model), shares, exchange))
    if average is not None:
        means.append(WeightedMean(lambda: _like_model(average.values, model), of_average, exchange))
    own_state = optimizer_traits(optimizer).rank_state()
    vectors: list[list[torch.Tensor]] = []

    for rank in shares:
        per_rank = loaded.read_rank_state(rank)
        weights, optimizer_state = saved_network(loaded.shared, per_rank)
        model.load_state_dict(weights)
        if rank in of_optimizer:
            load_optimizer_state(optimizer, optimizer_state)
            optimizer_traits(optimizer).init_state()
        if average is not None and rank in of_average:
            average.load_state_dict(saved_average(loaded.shared, per_rank))
        for mean in means:
            mean.add(rank)
        vectors.append([torch.cat(norm.vectors) for norm in spectral_norms(model)])

    for mean in means:
        mean.write_back()
    optimizer_traits(optimizer).load_rank_state(own_state)
    if not has_leads:
        exchange.copy_center_into(loaded.read_rank_state(0)["exchange"], weights_and_buffers(model))
    _refit_spectral_norms(model, vectors)
    if average is not None:
        _count_averaged_steps(average, [ranks[rank].averaged_steps for rank in of_average])
    return sum(saved.steps for saved in ranks)


def _read_rank(loaded: LoadedCheckpoint, rank: int, exchange: Exchange) -> _SavedRank:
    per_rank = loaded.read_rank_state(rank)
    _, optimizer_state = saved_network(loaded.shared, per_rank)
    shares = exchange.consensus_weights(per_rank["exchange"], rank, loaded.world_size)
    averaged_steps = saved_average(loaded.shared, per_rank).get("steps", 0)
    return _SavedRank(per_rank["taken"], shares, bool(optimizer_state["state"]), averaged_steps)


def _count_averaged_steps(average: WeightAverage, steps: list[int]) -> None:
    if not any(steps):  # the run was stopped before the average began
        average.start_again()
    elif not average.in_optimizer:  # there the count must stay that of the optimizer's state
        average.steps = max(steps)


def _refit_spectral_norms(model: nn.Module, vectors: list[list[torch.Tensor]]) -> None:
    """Fit the vectors of each spectral norm to the merged weights, unless all ranks had the same ones."""
    for norm, of_ranks in zip(spectral_norms(model), zip(*vectors, strict=True), strict=True):
        if not all(vector.equal(of_ranks[0]) for vector in of_ranks):
            norm.refit()


def _like_model(values: Mapping[str, torch.Tensor], model: nn.Module) -> list[torch.Tensor]:
    """Return named tensors in the layout of :func:`weights_and_buffers`, with a placeholder for each missing one."""
    return [  # a tied buffer has one average, and an entry under each of its names
        real_view(values[name]) if name in values else value.clone()
        for (name, _), value in tensors_by_key(model).items()
    ]


def _state_like_model(optimizer: Optimizer, key: str, model: nn.Module) -> list[torch.Tensor]:
    """Return one entry of each parameter's state, where it has the parameter's shape."""
    values = {}
    for name, parameter in model.named_parameters():
        value = optimizer.state.get(parameter, {}).get(key)
        if value is not None and value.shape == parameter.shape:
            values[name] = value
    return _like_model(values, model)
