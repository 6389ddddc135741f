"""Training losses since the last evaluation, kept on the device so that no step synchronizes with it."""

import math
from typing import Any, Final

import torch

from structlearn.hpc.comm.communicator import Communicator

NO_LOSS: Final = torch.finfo(torch.float32).max
"""Stands for the loss of a step in which all targets were ignored; nan would mean that the run has diverged."""


class LossBuffer:
    """A buffer with one loss for each step; ranks may have taken different numbers of steps.

    It holds float64, because the squared error of targets such as 1e20 or 1e-24 lies outside the range of float32.

    Args:
        steps: expected number of steps; the buffer grows if there are more.
        device: where the losses are.
    """

    def __init__(self, steps: int, device: torch.device) -> None:
        self._set_storage(torch.zeros(steps, dtype=torch.float64, device=device))
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def _set_storage(self, values: torch.Tensor) -> None:
        self._values = values
        # A CPU has nothing to wait for, and there a write to memory is much cheaper than two operators.
        self._host_view: Any = values.numpy().data if values.is_cpu else None

    def add(self, loss: torch.Tensor) -> None:
        """Add the loss of a step, a scalar on the device."""
        if self._count == self._values.numel():
            self._set_storage(torch.cat([self._values, torch.zeros_like(self._values)]))
        if self._host_view is None:
            self._values[self._count].copy_(loss)
        else:
            self._host_view[self._count] = loss.item()
        self._count += 1

    def last(self) -> float:
        """Return the latest loss, or nan if there is none. Synchronizes with the device."""
        loss = float(self._values[self._count - 1]) if self._count else NO_LOSS
        return math.nan if loss == NO_LOSS else loss

    def all_finite(self) -> bool:
        """Return whether all losses are finite. Synchronizes with the device."""
        return bool(self._values[: self._count].isfinite().all())

    def is_empty(self) -> bool:
        """Return whether no step has a loss. Synchronizes with the device."""
        return not len(_drop_empty_steps(self._values[: self._count]))

    def undo(self, steps: int, earlier: float | None) -> None:
        """Replace the last ``steps`` losses, and any that is not finite, by the loss from before those steps.

        Args:
            steps: how many steps were undone.
            earlier: the loss from before all steps of this buffer. None: the run began here, with its first finite
                loss; if there is none, the steps are left without a loss.
        """
        values, first = self._values[: self._count], max(0, self._count - steps)
        usable = values.isfinite() & (values != NO_LOSS)
        before = values[:first][usable[:first]][-1:].tolist()
        candidates = [*before, *([] if earlier is None else [earlier]), *values[usable][:1].tolist(), NO_LOSS]
        values[~values.isfinite()] = values[first:] = candidates[0]

    def reduce_and_reset(self, comm: Communicator) -> float:
        """Return the mean over all steps of all ranks, and reset. Collective.

        Every batch has the same number of samples, so the mean over batches is the mean over samples.
        """
        local = _drop_empty_steps(self._values[: self._count].cpu())
        everyone = comm.all_gather([float(local.sum()), len(local)], "average the training loss")
        self.clear()
        return float(sum(total for total, _ in everyone) / max(1, sum(count for _, count in everyone)))

    def tolist(self) -> list[float]:
        """Return the losses so far. Synchronizes with the device."""
        return self._values[: self._count].tolist()

    def clear(self) -> None:
        """Remove all losses."""
        self._count = 0

    def state_dict(self) -> dict[str, Any]:
        """Return the losses so far."""
        return {"values": self._values[: self._count]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore what :meth:`state_dict` returned."""
        self._count = 0
        for loss in state["values"].to(self._values.device):
            self.add(loss)


def _drop_empty_steps(losses: torch.Tensor) -> torch.Tensor:
    return losses[losses != NO_LOSS]
