"""Copies of the weights in an optimizer's state: Lookahead's slow weights, or the start of dual averaging.

A cut, a mask or an exchange changes the weights between steps, and the optimizer would return to its copy. So between
steps each copy holds its difference from the weights. It then moves with them whatever changes them, and can be pruned
and averaged over ranks like momentum.
"""

from collections.abc import Collection, Iterable
from typing import Any, Final

import torch
from torch import Tensor
from torch.optim import Optimizer

from structlearn.hpc.methods.optim.object_graph import Label, ObjectGraph, find_tensor, is_parameter_state

_MAX_DISTANCE: Final = 0.5
"""State is a copy if it is nearer to the weights than this share of their norm. No momentum is that by chance."""


def has_shape_of(value: Tensor, parameter: Tensor) -> bool:
    """Return whether state has a real or complex number for each weight: in the parameter's shape, or flattened."""
    is_number = value.is_floating_point() or value.is_complex()
    return is_number and not value.is_sparse and value.shape in {parameter.shape, (parameter.numel(),)}


class WeightCopies:
    """Switches an optimizer's copies of the weights between their values and their differences from the weights.

    Args:
        optimizer: the optimizer.
        labels: the state that its trial has shown to be such a copy.
        tried: all state that the trial has seen; None if the weights change only in steps.

    Attributes:
        has_nested_state: whether there are copies, and state of their shape that a mean over ranks does not reach.
    """

    def __init__(self, optimizer: Optimizer, labels: Iterable[Label], tried: Collection[Label] | None) -> None:
        self._optimizer, self._labels, self._tried = optimizer, list(labels), tried
        self.has_nested_state = bool(self._labels) and not all(map(is_parameter_state, tried or ()))
        self._relative: list[Label] = []
        """The state that holds differences now."""

    def to_values(self) -> None:
        """Give the optimizer its copies, before its code runs."""
        if self._relative:
            self._add_weights(self._relative, 1)
            self._relative = []

    def to_differences(self) -> None:
        """Subtract the weights from the copies."""
        if self._labels:
            self._add_weights([label for label in self._labels if label not in self._relative], -1)
            self._relative = list(dict.fromkeys([*self._relative, *self._labels]))

    @torch.no_grad()
    def _add_weights(self, labels: list[Label], sign: int) -> None:
        done = set()
        for label in labels:
            for group in self._optimizer.param_groups:
                for parameter in group["params"]:
                    copy = find_tensor(self._optimizer, label, parameter)
                    if copy is not None and id(copy) not in done and has_shape_of(copy, parameter):
                        copy.add_(parameter.reshape(copy.shape).to(copy.device), alpha=sign)
                        done.add(id(copy))

    @torch.no_grad()
    def adopt_late_copies(self) -> None:
        """Look for copies among the state that a step after the trial's has created. Only that waits for the device."""
        if self._tried is None:
            return
        squares: dict[Label, Tensor] = {}
        for label, parameter, value in ObjectGraph(self._optimizer).tensors():
            is_new = label not in self._tried and label not in self._labels
            if is_new and parameter is not None and has_shape_of(value, parameter):
                distance = (value.to(parameter.device).reshape(parameter.shape) - parameter).norm()
                pair = torch.stack([distance.float(), parameter.norm().float()]).square().cpu()
                squares[label] = squares.get(label, 0) + pair
        self._labels += [label for label, (distance, norm) in squares.items() if distance < _MAX_DISTANCE**2 * norm]
        self.to_differences()

    def state_dict(self) -> dict[str, Any]:
        """Return which state holds differences."""
        return {"relative": list(self._relative), "nested": self.has_nested_state}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore what :meth:`state_dict` returned. The next step gives the state the form that this run needs."""
        self._relative = list(state["relative"])
        self.has_nested_state |= bool(state["nested"])  # the trial of a single rank does not look for copies
        if self._tried is not None:
            self._labels = list(dict.fromkeys([*self._labels, *self._relative]))
