"""Remove whole residual blocks: their tensors become empty, and they return their input.

A removed block keeps its place and its parameters' names, so optimizers and checkpoints follow as after any cut.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from torch import nn

from structlearn.structure.module_calls import first_tensor


class Block(NamedTuple):
    """A module that can be removed. A plan removes it by keeping no unit of its sets."""

    sets: tuple[str, ...]
    """The coupled sets that lie wholly inside it."""
    outputs: int
    """The length of the tuple that it returns; 0 if it returns a tensor."""


@dataclass(frozen=True)
class Skip:
    """The forward pass of a removed block."""

    outputs: int

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Return the block's input, in the form of its output."""
        given = first_tensor(args, kwargs)
        return (given, *[None] * (self.outputs - 1)) if self.outputs else given


def is_removed(module: nn.Module) -> bool:
    """Return whether a module is a removed block."""
    return isinstance(vars(module).get("forward"), Skip)


def is_inside(name: str, module: str) -> bool:
    """Return whether the name of a tensor or module lies below that of a module."""
    return not module or name.startswith(module + ".")


def choose_blocks(
    model: nn.Module, residual: Mapping[str, int], tensors: Mapping[str, Collection[str]]
) -> dict[str, Block]:
    """Return the blocks among residual modules: the innermost ones, preferably entries of a list of layers.

    Where layers with and without a sliding window alternate, the first of each kind stays: a cache of keys and values
    takes the length of that kind's mask from it.

    Args:
        model: The model.
        residual: The residual modules, each with the length of its output.
        tensors: The names of each set's tensors.
    """
    options = {}
    for name, outputs in residual.items():
        if sets := tuple(each for each, held in tensors.items() if all(is_inside(one, name) for one in held)):
            options[name] = Block(sets, outputs)

    def is_listed(name: str) -> bool:
        return isinstance(model.get_submodule(name.rpartition(".")[0]), nn.ModuleList | nn.Sequential | nn.ModuleDict)

    def is_first_of_its_kind(name: str) -> bool:
        layers = list(model.get_submodule(name.rpartition(".")[0]).children())
        slides = [any(vars(each).get("sliding_window") for each in layer.modules()) for layer in layers]
        index = layers.index(model.get_submodule(name))
        return len(set(slides)) > 1 and slides.index(slides[index]) == index

    chosen: list[str] = []
    for name in sorted(options, key=lambda name: (not is_listed(name), -name.count("."))):
        if not any(is_inside(name, other) or is_inside(other, name) for other in chosen):
            chosen.append(name)
    return {name: block for name, block in options.items() if name in chosen and not is_first_of_its_kind(name)}
