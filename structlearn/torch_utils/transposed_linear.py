"""A type for the linear layers of GPT-2 and its relatives, which needs no import of transformers."""

from abc import ABCMeta
from typing import Any

from torch import nn


class _ByName(ABCMeta):
    def __instancecheck__(cls, instance: Any) -> bool:
        kind = type(instance)
        is_conv1d = kind.__name__ == "Conv1D" and kind.__module__.startswith("transformers.")
        return cls in kind.__mro__ or (is_conv1d and cls is TransposedLinear)


class TransposedLinear(nn.Module, metaclass=_ByName):
    """For ``isinstance`` and subclasses: transformers' ``Conv1D``, a linear layer whose weight is (inputs, outputs)."""

    weight: nn.Parameter
    nx: int
    """Number of inputs."""
    nf: int
    """Number of outputs."""


def output_axis(layer: nn.Module) -> int:
    """Return the axis of a linear or convolutional layer's weight that has its outputs."""
    return int(isinstance(layer, TransposedLinear))


def input_axis(layer: nn.Module) -> int:
    """Return the axis of a linear or convolutional layer's weight that has its inputs."""
    return 1 - output_axis(layer)
