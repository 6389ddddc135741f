"""Find gated feed-forward layers, `down(act(gate(x)) * up(x))`, in which one switch can turn a unit off."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from structlearn.torch_utils.example_inputs import Example, call_with_arguments, place_example
from structlearn.torch_utils.model_copy import copy_model
from structlearn.torch_utils.restore_state import preserve_rng_state
from structlearn.torch_utils.transposed_linear import TransposedLinear

if TYPE_CHECKING:
    from structlearn.structure import Structure


@torch.no_grad()
def find_gated_layers(structure: Structure, example: Example) -> list[str]:
    """Return the later one of each two linear layers whose outputs are multiplied, and read by a third.

    A product is told from a sum on a copy: if that layer's output is 0 and the other's is 1, the third layer gets 0.
    """
    if not (candidates := _candidates(structure)):
        return []
    trial, gets_zeros = copy_model(structure.model), dict[str, bool]()

    def check(name: str, _: nn.Module, inputs: tuple[Any, ...]) -> None:
        gets_zeros[name] = gets_zeros.get(name, True) and bool(inputs) and not inputs[0].any()

    for first, second, reader in candidates:
        trial.get_submodule(first).register_forward_hook(partial(_constant_output, 1.0))
        trial.get_submodule(second).register_forward_hook(partial(_constant_output, 0.0))
        trial.get_submodule(reader).register_forward_pre_hook(partial(check, second))
    with preserve_rng_state(trial):
        call_with_arguments(trial, place_example(structure.model, example))
    return [name for name, is_gated in gets_zeros.items() if is_gated]


def _candidates(structure: Structure) -> list[tuple[str, ...]]:
    """Return the layers of each set that has just these: two that make its units and no others, and one that reads."""
    found = []
    for coupled in structure.sets.values():
        roles = {place.tensor.rpartition(".")[0]: place.role for place in coupled.places}
        if (
            not coupled.is_heads
            and list(roles.values()) == ["out", "out", "in"]
            and all(isinstance(structure.model.get_submodule(name), nn.Linear | TransposedLinear) for name in roles)
            and all(len(place.units) == coupled.size for place in coupled.places)
        ):
            found.append(tuple(roles))
    return found


def _constant_output(value: float, _layer: nn.Module, _inputs: Any, output: Tensor) -> Tensor:
    return torch.full_like(output, value)
