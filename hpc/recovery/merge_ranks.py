"""Merge the per-rank models of a checkpoint into one, to resume with a different number of ranks."""

from collections.abc import Iterable, Mapping
from itertools import accumulate
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.optim import Optimizer

from structlearn.hpc.exchange import Exchange, running_averages, weights_and_buffers
from structlearn.hpc.exchange.messages.buffer_kinds import unmixed_names
from structlearn.hpc.exchange.messages.flat_layout import tensors_by_key
from structlearn.hpc.files.checkpoints.manager import LoadedCheckpoint
from structlearn.hpc.methods.optim.run_optimizer import RunOptimizer
from structlearn.hpc.methods.torch_state import load_model_state, load_optimizer_state
from structlearn.hpc.state.training_state import saved_average, saved_network
from structlearn.interfaces.weight_average import WeightAverage
from structlearn.torch_utils.averaging_rules import real_view
from structlearn.torch_utils.optimizer_traits import optimizer_traits
from structlearn.torch_utils.shards import is_sharded, part_for
from structlearn.torch_utils.spectral_norm import spectral_norms
from structlearn.torch_utils.state_tree import materialize, view_key

Shares = dict[int, list[float]]
"""The weight of each rank in a mean, for each slice of the values."""


class WeightedMean:
    """A weighted mean over the ranks, which is taken on the host in float64, for one tensor at a time.

    Args:
        model: the model, in its saved shape.
        shares: the ranks that count, with weights in any unit.
        exchange: the strategy, which may weight slices of the model differently.
    """

    def __init__(self, model: nn.Module, shares: Shares, exchange: Exchange) -> None:
        self.shares = shares
        self._totals = [sum(of_slice) for of_slice in zip(*shares.values(), strict=True)]
        values = {name: value for (name, _), value in tensors_by_key(model).items()}
        self._starts = dict(zip(values, accumulate(map(torch.numel, values.values()), initial=0), strict=False))
        slices = exchange.slices(list(values.values())) if len(self._totals) > 1 else []
        self._ends = list(accumulate(sum(map(torch.numel, pieces)) for pieces in slices[:-1]))

    def load_into(self, target: torch.Tensor, name: str, saved: Iterable[torch.Tensor | None]) -> None:
        """Replace one rank's tensor by the mean. If all ranks had the same values, it stays bit-identical.

        Args:
            target: a tensor of the model, or state in its shape.
            name: the name of the model's tensor.
            saved: its value on each rank of the shares. None counts as zeros.
        """
        whole, target = target, real_view(target)
        own, differs = target.cpu(), False
        exact = torch.zeros_like(own, dtype=torch.float64)
        for shares, value in zip(self.shares.values(), saved, strict=True):
            laid_out = torch.zeros_like(own)
            if value is not None:
                laid_out.copy_(real_view(part_for(whole, value)))
            differs = differs or not laid_out.equal(own)
            slices = zip(self._slices(exact, name), self._slices(laid_out, name), shares, self._totals, strict=True)
            for sums, piece, share, total in slices:
                sums.add_(piece, alpha=share / total)
        if differs:
            target.copy_(exact.to(target.dtype))

    def _slices(self, value: torch.Tensor, name: str) -> tuple[torch.Tensor, ...]:
        """Return a tensor's part of each slice, in memory order. Most are empty."""
        flat = value.as_strided((value.numel(),), (1,))
        return flat.tensor_split([max(0, end - self._starts[name]) for end in self._ends])


class _SavedRank(NamedTuple):
    """A rank's state, whose tensors are read when they are looked up."""

    steps: int
    shares: list[float]
    weights: Mapping[str, Any]
    optimizer: Mapping[str, Any]
    """The optimizer's state dict. Its `state` is empty for a dedicated server, and before a rank's first step."""
    average: Mapping[str, Any]


def load_consensus(
    loaded: LoadedCheckpoint,
    model: nn.Module,
    optimizer: Optimizer,
    exchange: Exchange,
    average: WeightAverage | None = None,
) -> int:
    """Load the consensus of a checkpoint's ranks into a model, its optimizer and its weight average.

    Custom buffers are the last rank's, as they are never averaged.
    Weights and statistics are a mean weighted by the strategy (gossip: push-sum weights), or the strategy's center
    variable. The average is weighted alike, over the ranks that have one. The optimizer's running averages are the
    plain mean over the ranks with a nonzero weight. Step counts and the learning rate are those of the last worker.

    If the optimizer holds the average, its state is weighted like the weights, so the new average is the model that was
    evaluated. A center variable is then not used: it has no lead, and its distance from the workers would move the
    average.

    Means are taken in float64, by the rule of :mod:`structlearn.torch_utils.averaging_rules`. Every new rank reads all
    files, one tensor at a time, and computes the same result.

    Returns:
        The total number of steps taken by the checkpoint's ranks.
    """
    ranks = [_read_rank(loaded, rank, exchange) for rank in range(loaded.world_size)]
    shares = {rank: saved.shares for rank, saved in enumerate(ranks) if any(saved.shares)}
    has_leads = average is not None and average.in_optimizer
    if has_leads:
        shares = {rank: shares[rank] for rank in shares if ranks[rank].steps} or shares  # without a dedicated server
        of_optimizer = of_average = shares
    else:
        of_optimizer = {rank: [1.0] for rank in shares if _has_state(ranks[rank].optimizer)}
        of_average = {rank: shares[rank] for rank in shares if ranks[rank].average.get("steps")}

    # Each part is loaded from the last rank. Then means replace the tensors of which each rank had its own.
    common = loaded.shared.get("network", {}).get("parameters", {})
    load_model_state(model, ranks[max(shares)].weights)
    _merge_weights(model, ranks, WeightedMean(model, shares, exchange), common)
    if of_optimizer:
        own_state = optimizer_traits(optimizer).rank_state()
        load_optimizer_state(optimizer, materialize(ranks[max(of_optimizer)].optimizer))
        optimizer_traits(optimizer).init_state()
        if not common:
            mean, is_built_in = WeightedMean(model, of_optimizer, exchange), not isinstance(optimizer, RunOptimizer)
            _merge_optimizers(model, optimizer, ranks, mean, has_leads=has_leads and is_built_in)
        optimizer_traits(optimizer).load_rank_state(own_state)
    if average is not None and of_average:
        average.load_state_dict(materialize(ranks[max(of_average)].average))
        mean, unmixed = WeightedMean(model, of_average, exchange), unmixed_names(model)
        for name, _ in tensors_by_key(model):
            if name in average.values and name not in common and name not in unmixed:
                saved = (ranks[rank].average["values"].get(name, average.values[name]) for rank in of_average)
                mean.load_into(average.values[name], name, saved)

    if not has_leads:
        exchange.copy_center_into(loaded.read_rank_state(0)["exchange"], weights_and_buffers(model))
    _refit_spectral_norms(model, [ranks[rank] for rank in shares])
    if average is not None:
        _count_averaged_steps(average, [ranks[rank].average.get("steps", 0) for rank in of_average])
    return sum(rank.steps for rank in ranks)


def _has_state(optimizer: Mapping[str, Any]) -> bool:
    """Return whether a saved optimizer has stepped. A custom one may keep nothing under `state`."""
    return bool(optimizer["state"] or optimizer.get("steps"))


def _read_rank(loaded: LoadedCheckpoint, rank: int, exchange: Exchange) -> _SavedRank:
    per_rank = loaded.read_rank_state(rank)
    weights, optimizer = saved_network(loaded.shared, per_rank)
    shares = exchange.consensus_weights(per_rank["exchange"], rank, loaded.world_size)
    return _SavedRank(per_rank["taken"], shares, weights, optimizer, saved_average(loaded.shared, per_rank))


def _keys_by_view(state: Mapping[Any, Any]) -> dict[Any, Any]:
    """Return the key of each dense tensor in a state dict. Hooks and wrappers may save it under another name."""
    tensors = {key: value for key, value in state.items() if isinstance(value, torch.Tensor)}
    return {view_key(real_view(value)): key for key, value in tensors.items() if value.layout == torch.strided}


def _merge_weights(model: nn.Module, ranks: list[_SavedRank], mean: WeightedMean, common: Mapping[str, Any]) -> None:
    state = model.state_dict()
    keys = _keys_by_view(state)
    for (name, _), value in tensors_by_key(model).items():
        key = keys.get(view_key(value), name)
        if key in state and key not in common and real_view(state[key]).shape == value.shape:
            target = state[key] if is_sharded(state[key]) else value
            mean.load_into(target, name, (ranks[rank].weights[key] for rank in mean.shares))


def _merge_optimizers(
    model: nn.Module, optimizer: Optimizer, ranks: list[_SavedRank], mean: WeightedMean, *, has_leads: bool
) -> None:
    names = {parameter: name for name, parameter in model.named_parameters()}
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    averages = {view_key(value) for value in running_averages(optimizer)}
    states = [ranks[rank].optimizer["state"] for rank in mean.shares]
    for index, parameter in enumerate(parameters):
        own = optimizer.state.get(parameter, {})
        for view, key in _keys_by_view(own).items():
            if has_leads:
                is_merged = key != "step" and own[key].shape == parameter.shape
            else:  # a custom optimizer may save its state in another form
                is_merged = view in averages and key in states[-1].get(index, {})
            if is_merged:
                mean.load_into(own[key], names.get(parameter, ""), (state.get(index, {}).get(key) for state in states))


def _count_averaged_steps(average: WeightAverage, steps: list[int]) -> None:
    if not any(steps):  # the run was stopped before the average began
        average.after_restart()
    elif not average.in_optimizer:  # there the count must stay that of the optimizer's state
        average.steps = max(steps)


def _refit_spectral_norms(model: nn.Module, ranks: list[_SavedRank]) -> None:
    """Fit the vectors of each spectral norm to the merged weights, unless all ranks had the same ones."""
    keys = _keys_by_view(model.state_dict())
    for norm in spectral_norms(model):
        saved: list[Any] = [keys.get(view_key(real_view(vector))) for vector in norm.vectors]
        if None in saved or not all(rank.weights[key].equal(ranks[0].weights[key]) for rank in ranks for key in saved):
            norm.refit()
