"""The parameters that can be penalized: the linear maps of a model, and the scales of its BatchNorms."""

from collections.abc import Sequence
from math import prod
from typing import Final, Literal, NamedTuple

import torch
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.modules.conv import _ConvNd, _ConvTransposeNd

from structlearn.alrao.heads import Heads
from structlearn.penalties.weight_groups import Entries, Groups
from structlearn.scala import Scaled
from structlearn.torch_utils.transposed_linear import TransposedLinear

Side = Literal["in", "out"]
"""Which weights of a unit: "out" are its incoming weights, which produce its output; "in" are its outgoing weights,
which consume it as an input. These are the roles of :class:`structlearn.structure.Place`.
"""

EMBEDDINGS: Final = (nn.Embedding, nn.EmbeddingBag)


class Weight(NamedTuple):
    """One tensor of weights between inputs and outputs."""

    name: str
    tensor: nn.Parameter
    axes: dict[Side, int]
    """The axes of its inputs ("in") and its outputs ("out")."""
    inputs: float
    """P of :mod:`structlearn.penalties.layer_factors`."""


def weight_axes(module: nn.Module, key: str) -> dict[Side, int] | None:
    """Return the axes of a parameter of one of torch's layers, by its name; None if it is no linear map."""
    leaf = key.rpartition(".")[2]
    if isinstance(module, nn.RNNBase):
        return {"in": 1, "out": 0} if leaf.startswith("weight") else None
    if leaf != "weight":
        return None
    if isinstance(module, (*EMBEDDINGS, TransposedLinear)):
        return {"in": 0, "out": 1}
    if isinstance(module, _ConvNd):
        if module.groups == module.in_channels > 1:
            return None
        return {"in": 0, "out": 1} if isinstance(module, _ConvTransposeNd) else {"in": 1, "out": 0}
    return {"in": 1, "out": 0} if isinstance(module, nn.Linear) else None


def effective_fan_in(module: nn.Module, tensor: nn.Parameter, out: int) -> float:
    """Return P of a tensor whose outputs lie along the axis `out`; layer_factors.py lists the cases where it is 1."""
    if isinstance(module, Scaled):
        return module.init_std**-2
    if isinstance(module, EMBEDDINGS):
        return 1
    if isinstance(module, Heads):
        return tensor.shape[2]
    parts = module.groups if isinstance(module, _ConvTransposeNd) else 1
    return tensor.numel() // (tensor.shape[out] * parts)


class PenalizedLayer(NamedTuple):
    """Weights that are penalized with one factor."""

    name: str
    """Name of the module."""
    tensor: nn.Parameter
    entries: dict[Side, Entries]
    """Entries with one unit's incoming weights ("out"), or one input's outgoing weights ("in"); empty for scales."""
    inputs: float
    """P."""


def linear_maps(model: nn.Module) -> list[PenalizedLayer]:
    """Return the trained weights of all linear maps of a model, each tensor once, under its first name.

    These are linear layers, convolutions, also transposed and grouped ones, recurrent layers, embeddings, their scaled
    forms (ScaLa) and Alrao's heads. Biases, normalizations and depthwise kernels are left out. So are parameters of
    custom modules and of attention (except its output projection), as torch does not tell which axis is an input. Each
    tensor of a recurrent layer is a separate map, with the gates of its cells as units; so is each head, and each group
    of a convolution's channels.
    """
    found: dict[int, PenalizedLayer] = {}
    for name, module in model.named_modules():
        for key, parameter in module.named_parameters(recurse=False):
            if not parameter.requires_grad or id(parameter) in found or parameter.dim() < 2:
                continue
            if isinstance(module, Heads):
                entries: dict[Side, Entries] = {"out": Entries((0, 1)), "in": Entries((0, 2))}
                if key == "weight":
                    found[id(parameter)] = PenalizedLayer(
                        name, parameter, entries, effective_fan_in(module, parameter, 1)
                    )
            elif axes := weight_axes(module, key):
                parts = module.groups if isinstance(module, _ConvNd) else 1
                entries = {
                    side: Entries((axis,) if parts == 1 else (0, axis + 1), parts) for side, axis in axes.items()
                }
                found[id(parameter)] = PenalizedLayer(
                    name, parameter, entries, effective_fan_in(module, parameter, axes["out"])
                )
    return list(found.values())


def batch_norm_scales(model: nn.Module) -> list[PenalizedLayer]:
    """Return the trained scales of all BatchNorms of a model."""
    return [
        PenalizedLayer(name, module.weight, {}, 1)
        for name, module in model.named_modules()
        if isinstance(module, _BatchNorm) and module.weight is not None and module.weight.requires_grad
    ]


def group_by_layer(layers: Sequence[PenalizedLayer], side: Side) -> Groups:
    """Group the weights of each layer by its units ("out") or by its inputs ("in"); groups are within one layer."""
    entries = [layer.entries[side] for layer in layers]
    counts = [_count_groups(layer, side) for layer in layers]
    sizes = [layer.tensor.numel() // max(1, count) for layer, count in zip(layers, counts, strict=True)]
    index = torch.arange(sum(counts), device="cpu").split(counts)
    return Groups(entries, index, sum(counts), per_group(layers, side, sizes))


def per_group(layers: Sequence[PenalizedLayer], side: Side, values: Sequence[float]) -> torch.Tensor:
    """Return, for each group of :func:`group_by_layer`, the value of its layer: [groups], float64."""
    counts = torch.tensor([_count_groups(layer, side) for layer in layers], device="cpu")
    return torch.tensor(values, dtype=torch.float64, device="cpu").repeat_interleave(counts).to(layers[0].tensor.device)


def _count_groups(layer: PenalizedLayer, side: Side) -> int:
    """Return the number of groups in a layer."""
    entries = layer.entries[side]
    whole = layer.tensor if entries.parts == 1 else layer.tensor.unflatten(0, (entries.parts, -1))
    return prod(whole.shape[axis] for axis in entries.axes)
