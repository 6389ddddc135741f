"""Checks the values that a script logs, numbers its epochs, and appends the rows to its log."""

import math
import numbers
import os
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.script.protocol import STARTED_VARIABLE, Row, ScriptLog, append_entries

FLUSH_EVERY_S: Final = 5.0
"""The longest that rows of steps wait in memory. Tensors on a device do: reading them waits for the device."""
_WRITING_SHARE: Final = 0.005
"""Other rows are written as soon as that takes at most this fraction of the time: a kill loses those that wait."""


def is_scalar(value: Any) -> bool:
    """Return whether a value is a real number, or a tensor or array with one. A tensor is not read."""
    if isinstance(value, numbers.Real):
        return True
    dtype = getattr(value, "dtype", None)
    is_real = dtype is not None and getattr(dtype, "kind", "f") in "biuf" and "complex" not in str(dtype)
    return is_real and hasattr(value, "item") and all(size == 1 for size in value.shape)


def check_values(values: Mapping[Any, Any]) -> None:
    """Raise TypeError unless all names are text, and all values are single numbers."""
    for name, value in values.items():
        if not isinstance(name, str) or not name:
            raise TypeError(f"job.log: got the name {name!r}, but names are text, such as 'valid_loss' or 'val/acc'")
        if not is_scalar(value):
            shape = f" of shape {tuple(value.shape)}" if hasattr(value, "shape") else ""
            raise TypeError(
                f"job.log: {name} is a {type(value).__name__}{shape}, but only single numbers can be logged; "
                f"reduce it to one, or write it to a file in job.run_dir"
            )


def check_position(name: str, value: Any) -> int | None:
    """Return an epoch or a step as an integer, or None for None. Raises ValueError unless it is whole and from 0."""
    if value is None:
        return None
    if not is_scalar(value) or not 0 <= (number := _to_float(value)) < 2**53 or not number.is_integer():
        raise ValueError(f"job.log: got {name}={value!r}, but it must be a whole number from 0")
    return int(number)


def _to_float(value: Any) -> float:
    return float(value.item() if hasattr(value, "item") else value)


class RowWriter:
    """Writes the log of one attempt. Only rank 0 uses it.

    Attributes:
        epoch: the number of epochs that are finished, as far as the rows show.
    """

    def __init__(self, run_dir: Path) -> None:
        self._run_dir, self._pending = run_dir, list[Row]()
        self._flushed, self._flush_after_s, self._fastest_flush_s = time.monotonic(), 0.0, math.inf
        # Only a Unix time can pass between processes, but it may jump, so it is read just once.
        self._started = self._flushed - max(time.time() - float(os.environ.get(STARTED_VARIABLE, "inf")), 0.0)
        self.epoch = 0
        self._names: set[str] | None = set()
        """The names in the last epoch; None once the script has numbered an epoch itself."""
        self._from_zero: bool | None = None
        self._earlier_epochs = 0
        """The epochs of other attempts and stages, if the script does not number its epochs."""

    def epochs_of_run(self, rung: int) -> int:
        """Return `epoch`, with those of earlier attempts and stages if the script does not number its epochs.

        Only the whole log shows these. It is read in the first epochs, which tell most, and before a stop at the rung.
        """
        if self._names is None:
            return self.epoch
        if self.epoch <= 2 or self.epoch + self._earlier_epochs >= rung:
            rows = ScriptLog(self._run_dir).joined.rows
            self._earlier_epochs = max((row.epoch or 0 for row in rows), default=0) - self.epoch
        return self.epoch + self._earlier_epochs

    def count_from_one(self, epoch: int) -> int:
        """Return the number from 1 of an epoch as the script numbers it. If it has logged an epoch 0, it adds one."""
        if self._from_zero is None:
            self._from_zero = ScriptLog(self._run_dir).counts_from_zero
        if epoch == 0 and not self._from_zero:
            self._from_zero = True
            self.write_event("from_zero")
        return epoch + self._from_zero

    def add_row(self, values: Mapping[str, Any], epoch: int | None, step: int | None) -> None:
        """Add a row of an epoch (from 1), or else of a step.

        A row with neither belongs to the last epoch. In a script that never numbers its epochs, a name that comes
        again begins the next one.
        """
        if epoch is not None:
            self._names = None
        elif step is None and self._names is None:
            epoch = max(self.epoch, 1)
        elif step is None and self._names is not None:
            epoch = self.epoch + (not self.epoch or not self._names.isdisjoint(values))
            self._names = {*values, *(self._names if epoch == self.epoch else ())}
        position = {key: value for key, value in (("epoch", epoch), ("step", step)) if value is not None}
        if epoch is not None and self._names is not None:
            position["counted"] = True
        kept = {  # a tensor on a device is read later, and the script may change it until then
            name: value.detach().clone() if not getattr(value, "is_cpu", True) else _to_float(value)
            for name, value in values.items()
        }
        self._pending.append({**position, "seconds": self._seconds(), "values": kept})
        self.epoch = self.epoch if epoch is None else epoch
        if not all(isinstance(value, float) for value in kept.values()):
            self._flush_after_s = FLUSH_EVERY_S
        if epoch is not None or time.monotonic() - self._flushed >= self._flush_after_s:
            self.flush()

    def _seconds(self) -> float:
        return round(time.monotonic() - self._started, 3)

    def write_event(self, event: str, **details: Any) -> None:
        """Append an event of the protocol, after the rows so far."""
        self._pending.append({"event": event, **details})
        self.flush()

    def flush(self) -> None:
        """Append the rows that wait in memory."""
        entries, self._pending, self._flushed = self._pending, [], time.monotonic()
        for values in (entry["values"] for entry in entries if "values" in entry):
            values.update({name: _to_float(value) for name, value in values.items()})
        if entries:
            append_entries(self._run_dir, entries)
            self._fastest_flush_s = min(self._fastest_flush_s, time.monotonic() - self._flushed)
            self._flush_after_s = min(self._fastest_flush_s / _WRITING_SHARE, FLUSH_EVERY_S)

    def state_dict(self) -> dict[str, Any]:
        """Put all rows on disk, and return the position in the log."""
        self.flush()
        size = append_entries(self._run_dir, [], durable=True)
        return {"size": size, "epoch": self.epoch, "names": self._names, "seconds": self._seconds()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Discard the rows that were logged after a checkpoint: the script is about to log them again."""
        self.epoch, self._names = state["epoch"], state["names"]
        self.write_event("resume", size=state["size"], saved_at=state["seconds"], seconds=self._seconds())
