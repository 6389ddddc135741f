"""Recognize weights of another architecture, although their names and shapes fit the layers that a model has."""

import re
from collections.abc import Mapping, Sequence

from torch import Tensor

from structlearn.hpc.runtime.errors import ConfigError


def check_same_norms(given: str, current: Mapping[str, Tensor], trained: Mapping[str, Tensor]) -> None:
    """Raise ConfigError if a norm has running statistics only in the model, or only in the weights from `given`."""
    for key, scale in current.items():
        layer, _, name = key.rpartition(".")
        if name != "weight" or key not in trained or scale.dim() != 1 or trained[key].dim() != 1:
            continue
        had_statistics = f"{layer}.running_mean" in trained
        if had_statistics != (f"{layer}.running_mean" in current):
            there, here = ("a BatchNorm", "another norm") if had_statistics else ("no BatchNorm", "one")
            raise ConfigError(
                f"model.weights: {layer} is {there} in {given}, but {here} in this model, so the trained layers "
                f"would compute something else; give the model the same norm"
            )


def find_lost_hidden_layers(
    current: Mapping[str, Tensor],
    trained: Mapping[str, Tensor],
    taken: Mapping[str, Tensor],
    unused: Sequence[str],
    outputs: int,
) -> list[str]:
    """Return the unused matrices whose names differ from a loaded one's only in numbers, unless that is an old head.

    So a pooler, or a head with a name of its own, is never among them.

    Args:
        current: the model's tensors.
        trained: the weights, by their own names.
        taken: those of them that are loaded, by their names in the model.
        unused: the names of those whose layers the model lacks.
        outputs: the model's number of outputs.
    """
    matrices = {key: tensor for key, tensor in trained.items() if tensor.dim() > 1 and tensor.numel()}
    loaded = set(map(id, taken.values()))
    families = {_without_numbers(key) for key, tensor in matrices.items() if id(tensor) in loaded}
    dropped = [
        key for key, tensor in matrices.items() if id(tensor) not in loaded and _without_numbers(key) in families
    ]
    last = next((key for key in reversed(list(current)) if current[key].dim() > 1), "")
    has_trained_head = last in taken and len(taken[last]) == outputs
    may_be_head = len(dropped) == 1 and not has_trained_head
    return [] if may_be_head else [key for key in dropped if key in unused]


def _without_numbers(name: str) -> str:
    return re.sub(r"\d+", "#", name)
