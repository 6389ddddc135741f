"""The learning rates that an optimizer sets itself, as hypergradient descent does.

A schedule scales such a rate by the change of its factor, as torch's chainable schedulers do. While the factor stays
the same, the rate keeps its bits.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch.optim import Optimizer

from structlearn.torch_utils.optimizer_traits import is_other_rate


@contextmanager
def rates_as_tensors(optimizer: Optimizer) -> Iterator[None]:
    """Make each `lr` a tensor within the block. Outside it, schedules and callbacks set and read numbers."""
    default = getattr(optimizer, "defaults", {}).get("lr")
    like = default if isinstance(default, torch.Tensor) else torch.zeros((), device="cpu")
    rates = [group["lr"] for group in optimizer.param_groups]
    for group, rate in zip(optimizer.param_groups, rates, strict=True):
        group["lr"] = torch.full_like(like, rate)
    yield
    for group, rate in zip(optimizer.param_groups, rates, strict=True):
        now, rounded = float(group["lr"]), float(torch.full_like(like, rate, device="cpu"))
        group["lr"] = rate if now == rounded else now


class AdaptedRates:
    """Notices which groups of an optimizer adapt their `lr`, and keeps the schedule from overwriting it."""

    def __init__(self, optimizer: Optimizer) -> None:
        self._optimizer = optimizer
        self._factor = 1.0
        """The schedule's latest factor."""
        self._unscaled: dict[int, Any] = {}
        """By the number of each such group, its rate without the factor, from when that was last above zero."""

    def note_step(self, before: Sequence[Any]) -> None:
        """Note the groups whose rates are no longer those from before a step."""
        for number, (group, rate) in enumerate(zip(self._optimizer.param_groups, before, strict=False)):
            if rate is not None and group.get("lr") is not rate and is_other_rate(group.get("lr"), rate):
                self._unscaled.setdefault(number, None)

    @contextmanager
    def following(self, factor: float) -> Iterator[None]:
        """Give the adapted rates a new factor, whatever the block sets in their place."""
        groups = self._optimizer.param_groups
        rates = {number: groups[number].get("lr") for number in self._unscaled}
        yield
        for number, rate in rates.items():
            if factor == self._factor or rate is None:
                groups[number]["lr"] = rate
                continue
            if self._factor:
                self._unscaled[number] = rate / self._factor
            if self._unscaled[number] is not None:
                groups[number]["lr"] = self._unscaled[number] * factor
        self._factor = factor

    def reset(self) -> None:
        """Return all groups to the schedule, until they adapt their rates again."""
        self._unscaled.clear()

    def state_dict(self) -> dict[str, Any]:
        """Return the factor, and the groups that adapt their rates."""
        unscaled = {number: None if rate is None else float(rate) for number, rate in self._unscaled.items()}
        return {"factor": self._factor, "unscaled": unscaled}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore what :meth:`state_dict` returned."""
        self._factor, self._unscaled = state["factor"], dict(state["unscaled"])
