"""Collect and compare the parameters and buffers of networks by name."""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

if TYPE_CHECKING:
    from collections.abc import Sequence

Weights = dict[str, Tensor]


def detached_tensors(network: nn.Module) -> Weights:
    """Return the parameters and buffers of a network, without copies and without gradients; shared ones once."""
    return {name: each.detach() for name, each in (*network.named_parameters(), *network.named_buffers())}


def differing_tensors(networks: Sequence[nn.Module]) -> list[Weights]:
    """Return copies of the float and complex tensors that differ between the networks, on the first one's device.

    Raises:
        ValueError: the networks have different tensors or shapes, or two of them have equal parameters.
    """
    first, *others = map(detached_tensors, networks)
    for number, other in enumerate(others, 2):
        for name in (*first, *other):
            ours, theirs = (str(tuple(each[name].shape)) if name in each else "missing" for each in (first, other))
            if ours != theirs:
                raise ValueError(
                    f"the networks do not fit each other: {name} is {ours} in network 1 and {theirs} in network "
                    f"{number}; take networks with the same layers, of the same sizes"
                )
    floats = [name for name, values in first.items() if values.is_floating_point() or values.is_complex()]
    copies = [{name: each[name].to(first[name], copy=True) for name in floats} for each in (first, *others)]
    parameters = [name for name, _ in networks[0].named_parameters() if name in copies[0]]
    for number, each in enumerate(copies):
        if broken := [name for name in parameters if not each[name].isfinite().all()]:
            raise ValueError(f"{broken[0]} of network {number + 1} is not finite; take a network that has not diverged")
        for before in range(number):
            if all(torch.equal(each[name], copies[before][name]) for name in parameters):
                raise ValueError(f"networks {before + 1} and {number + 1} have the same weights; take different ones")
    names = [name for name in floats if not all(torch.equal(each[name], copies[0][name]) for each in copies[1:])]
    return [{name: each[name] for name in names} for each in copies]
