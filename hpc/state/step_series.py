"""What a rank has measured in the steps of the current epoch, and the rows of /steps that all ranks make of it.

Values stay on the device until a pause. The rows of an unfinished epoch are open: each gathering replaces them,
because `auto` may still undo their steps. So the record does not depend on when the ranks have paused.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, TypedDict

import torch
from torch import Tensor

from structlearn.hpc.task.loss_buffer import NO_LOSS, LossBuffer


class RankSeries(TypedDict):
    """What a rank sends to the others. `NO_LOSS` marks a step without a value."""

    raw_losses: list[float]
    """The loss of each step, also of those that were undone."""
    loss: list[float]
    gradient_norm: list[float]
    samples: list[dict[str, float]]
    """These three have an entry for each row."""


class StepSeries:
    """The values of one rank for `record.every_steps`.

    Attributes:
        every: the steps of a row.
        open_rows: how many of the record's last rows belong to the current epoch.
        start: the run's steps before the first of these values; None if they begin with the epoch.
    """

    def __init__(self, every: int, device: torch.device) -> None:
        self.every, self._device = every, device
        self._missing = torch.full((), NO_LOSS, device=device)
        self.reset()

    def reset(self) -> None:
        """Begin an epoch."""
        self._raw_losses, self._norms = LossBuffer(1, self._device), LossBuffer(1, self._device)
        self._samples: dict[int, dict[str, float | Tensor]] = {}
        self.open_rows = 0
        self.start: int | None = None

    def __len__(self) -> int:
        return len(self._norms)

    def add(self, loss: Tensor, gradient_norm: Tensor | None) -> None:
        """Add a step. One that was skipped has no norm."""
        self._raw_losses.add(loss)
        self._norms.add(self._missing if gradient_norm is None else gradient_norm)

    @property
    def ends_row(self) -> bool:
        """Whether the last step has completed a row."""
        return len(self) % self.every == 0

    def sample(self, values: Mapping[str, float | Tensor]) -> None:
        """Keep values as those after the last step. Nothing else may change the tensors among them."""
        self._samples[len(self)] = dict(values)

    def read(self, losses: Sequence[float]) -> RankSeries:
        """Return the epoch so far, given the losses that count for its steps. Synchronizes with the device."""
        norms, every, samples = self._norms.tolist(), self.every, self._read_samples()
        firsts = range(0, len(self), every)
        return {
            "raw_losses": self._raw_losses.tolist(),
            "loss": [_mean(losses[first : first + every]) for first in firsts],
            "gradient_norm": [_peak(norms[first : first + every]) for first in firsts],
            "samples": [samples.get(min(first + every, len(self)), {}) for first in firsts],
        }

    def _read_samples(self) -> dict[int, dict[str, float]]:
        return {step: {name: float(value) for name, value in row.items()} for step, row in self._samples.items()}

    def state_dict(self) -> dict[str, Any]:
        """Return the epoch so far."""
        return {
            "raw_losses": self._raw_losses.state_dict(),
            "norms": self._norms.state_dict(),
            "samples": self._read_samples(),
            "open_rows": self.open_rows,
            "start": self.start,
        }

    def load_state_dict(self, state: Mapping[str, Any], losses: LossBuffer) -> None:
        """Restore what :meth:`state_dict` returned. With an empty state, the steps so far have only their `losses`."""
        self.reset()
        if not state:
            for loss in losses.state_dict()["values"]:
                self.add(loss, None)
            return
        self._raw_losses.load_state_dict(state["raw_losses"])
        self._norms.load_state_dict(state["norms"])
        self._samples, self.open_rows, self.start = dict(state["samples"]), state["open_rows"], state["start"]


def merge_rows(
    workers: Sequence[RankSeries], every: int, *, ends_epoch: bool
) -> list[tuple[dict[str, float], dict[str, float]]]:
    """Return each row's own columns, with the `step` within the epoch, and its sampled values.

    A row is of the ranks that have steps in it. Before the epoch's end, only rows that all have completed are returned.
    """
    counts = [len(worker["raw_losses"]) for worker in workers]
    steps = max(counts) if ends_epoch else min(counts) // every * every
    raw_losses = [
        _mean(worker["raw_losses"][step] for worker in workers if step < len(worker["raw_losses"]))
        for step in range(steps)
    ]
    rows = []
    for index, first in enumerate(range(0, steps, every)):
        present = [worker for worker in workers if index < len(worker["loss"])]
        row = {
            "step": min(first + every, steps),
            "loss": _mean(worker["loss"][index] for worker in present),
            "loss_max": _peak(raw_losses[first : first + every]),
            "gradient_norm": _peak(worker["gradient_norm"][index] for worker in present),
        }
        row = {name: math.nan if value == NO_LOSS else value for name, value in row.items()}
        rows.append((row, mean_by_name(worker["samples"][index] for worker in present)))
    return rows


def mean_by_name(ranks: Iterable[Mapping[str, float]]) -> dict[str, float]:
    """Return each value's mean over the ranks that have it."""
    by_name = defaultdict[str, list[float]](list)
    for values in ranks:
        for name, value in values.items():
            by_name[name].append(value)
    return {name: sum(values) / len(values) for name, values in by_name.items()}


def _mean(values: Iterable[float]) -> float:
    known = [value for value in values if value != NO_LOSS]
    return sum(known) / len(known) if known else NO_LOSS


def _peak(values: Iterable[float]) -> float:
    """Return the largest value, or infinity if one is not finite: nan would look like a missing one."""
    return max((value if math.isfinite(value) else math.inf for value in values if value != NO_LOSS), default=NO_LOSS)
