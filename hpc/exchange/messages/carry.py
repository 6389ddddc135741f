"""Applies a cut of the network to other values: to a centre, or to a message from before the cut."""

from collections.abc import Mapping

import torch

from structlearn.hpc.exchange.messages.form import OWN, Key
from structlearn.structure import Cut


class Carry:
    """Applies a pruning step of the local model to another copy: the center variable, or a message in flight.

    Args:
        cut: which entries are kept, and their new scale.
        shifts: what was added to each tensor before pruning, by name.
    """

    def __init__(self, cut: Cut, shifts: Mapping[str, torch.Tensor]) -> None:
        self._cut, self._shifts = cut, shifts

    def __call__(self, values: Mapping[Key, torch.Tensor]) -> dict[Key, torch.Tensor]:
        """Return the pruned versions of the given tensors."""
        return {key: self._one(*key, value) for key, value in values.items()}

    def _one(self, name: str, which: int, value: torch.Tensor) -> torch.Tensor:
        if which != OWN:  # optimizer state is neither shifted nor scaled
            return self._cut.select(name, value)
        if (shift := self._shifts.get(name)) is not None:
            value = value + shift.to(value)
        return self._cut.carry(name, value)
