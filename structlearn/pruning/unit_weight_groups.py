"""Find the weights that a pruner penalizes, and group them by the units of the model's structure."""

from collections.abc import Sequence

import torch
from torch import Tensor

from structlearn.alrao.heads import Heads
from structlearn.penalties import Entries, Groups
from structlearn.penalties.penalized_layers import EMBEDDINGS, Side, Weight, effective_fan_in, weight_axes
from structlearn.structure import Structure
from structlearn.structure.channel_tracing import OUTPUT_REASON


def penalized_weights(structure: Structure) -> list[Weight]:
    """Return all trained tensors of weights, also those between units that are never cut.

    These are the weights of linear maps: of linear layers, convolutions, recurrent layers and embeddings (which are
    linear maps of symbols), and any other tensor with an axis of inputs or outputs that can be cut. Parameters that act
    on each channel separately are left out: biases, normalizations, depthwise kernels. Wolinski 2020 penalizes weights
    alone, too.

    Raises:
        ValueError: all weights are frozen.
    """
    model = structure.model
    found: dict[str, dict[Side, int]] = {}
    for prefix, module in model.named_modules():
        for key, parameter in module.named_parameters(prefix, recurse=False):
            if parameter.dim() > 1 and (axes := weight_axes(module, key)):
                found[key] = axes
    for coupled in structure.sets.values():
        for place in coupled.places:
            if place.role != "along" and model.get_parameter(place.tensor).dim() > 1:
                axes = found.setdefault(place.tensor, {"in": 1, "out": 0})
                other: Side = "out" if place.role == "in" else "in"
                if axes[place.role] != place.axis:
                    axes[place.role], axes[other] = place.axis, int(place.axis == 0)
    named = dict(model.named_parameters())  # a shared weight once, under its first name
    weights = [
        Weight(
            name,
            named[name],
            axes,
            effective_fan_in(model.get_submodule(name.rpartition(".")[0]), named[name], axes["out"]),
        )
        for name, axes in found.items()
        if name in named and named[name].requires_grad
    ]
    if not weights:
        raise ValueError(
            f"no weight of this network is trained (requires_grad is False for all {len(found)}), so there is nothing "
            f"to penalize; let some be trained"
        )
    return weights


def count_model_outputs(structure: Structure, weight: Weight) -> int:
    """Return how many of the model's outputs a weight computes; 0 for that of a hidden layer."""
    name = weight.name.rpartition(".")[0]
    if name not in structure.reasons or structure.reasons[name].text != OUTPUT_REASON:
        return 0
    layer = structure.model.get_submodule(name)
    if isinstance(layer, Heads):
        return weight.tensor.shape[1]
    if isinstance(layer, EMBEDDINGS):  # the output layer is tied to it
        return len(weight.tensor)
    return weight.tensor.shape[weight.axes["out"]]


def mean_by_group(groups: Groups, weights: Sequence[Weight], values: Sequence[float]) -> Tensor:
    """Return the mean of a value of each tensor over each group's weights, [groups], float64; 0 for an empty group."""
    totals = torch.zeros(groups.count, dtype=torch.float64, device="cpu")
    for index, weight, value in zip(groups.on_host, weights, values, strict=True):
        totals += index.bincount(minlength=groups.count).double() * (weight.tensor.numel() // len(index)) * value
    return totals.to(groups.sizes.device) / groups.sizes.clamp(min=1)


def group_by_unit(structure: Structure, weights: Sequence[Weight], side: Side) -> Groups:
    """Group the weights by units: the incoming ones of each unit ("out"), or the outgoing ones ("in").

    A unit's group holds all its weights, in all tensors that its set ties together: both paths into a residual sum, all
    layers that a concatenation feeds, all gates of a cell, all positions of a flattened channel. Inputs and outputs
    that are never cut (above all those of the model) are a group each, separately in each layer.
    """
    index = [torch.full((weight.tensor.shape[weight.axes[side]],), -1, device="cpu") for weight in weights]
    numbers = {weight.name: number for number, weight in enumerate(weights)}
    count = 0
    for coupled in structure.sets_on(torch.device("cpu")).values():
        for place in coupled.places:
            number = numbers.get(place.tensor)
            if number is not None and place.role == side and place.axis == weights[number].axes[side]:
                index[number] = torch.where(place.units >= 0, place.units + count, index[number])
        count += coupled.size
    for each in index:
        free = each < 0
        each[free] = torch.arange(count, count + int(free.sum()), device="cpu")
        count += int(free.sum())
    each_size = [
        weight.tensor.numel() // len(entry_groups) for weight, entry_groups in zip(weights, index, strict=True)
    ]
    lengths = torch.tensor([len(entry_groups) for entry_groups in index], device="cpu")
    sizes = torch.zeros(count, dtype=torch.float64, device="cpu").index_add(
        0, torch.cat(index), torch.tensor(each_size, dtype=torch.float64, device="cpu").repeat_interleave(lengths)
    )
    entries = [Entries((weight.axes[side],)) for weight in weights]
    return Groups(entries, index, count, sizes.to(weights[0].tensor.device))


def inputs_by_group(groups: Groups, weights: Sequence[Weight], side: Side) -> Tensor:
    """Return P (:mod:`structlearn.penalties.layer_factors`) of each group of :func:`group_by_unit`, [groups], float64.

    For incoming weights it is the sum over all tensors of a unit (both paths into a residual sum, all gates of a cell),
    so that all weights that the unit adds up have together the second moment 1. Outgoing weights belong to other units.
    If these have different P, the group has their harmonic mean, weighted by the number of weights: so the group has
    the second moment that its weights have together by their own P.
    """
    index = groups.on_host
    lengths = torch.tensor([len(each) for each in index], device="cpu")
    inputs = torch.tensor([weight.inputs for weight in weights], dtype=torch.float64, device="cpu")
    if side == "in":
        sizes = torch.tensor([weight.tensor.numel() for weight in weights], dtype=torch.float64, device="cpu") / lengths
        inputs = sizes / inputs
    found = torch.zeros(groups.count, dtype=torch.float64, device="cpu")
    found.index_add_(0, torch.cat(index), inputs.repeat_interleave(lengths))
    found = found.to(groups.sizes.device)
    return found if side == "out" else torch.where(found > 0, groups.sizes / found, 0.0)
