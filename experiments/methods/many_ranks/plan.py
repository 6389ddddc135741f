"""The settings of this experiment, and its file of finished runs."""

import fcntl
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

from structlearn.analysis.resumable_csv import ResumableCsv

STEPS: Final = 300
LONG_STEPS: Final = 3000
SLOWDOWN: Final = 4
"""How many times as long the step of a slow rank takes."""
EXCHANGES: Final = {"all_reduce": "sync", "async_mean": "async_mean", "gossip": "gossip", "local_sgd": "persyn"}
AUTO_TASK: Final = "transformer"
PACES_S: Final = {"cnn": 0.01, "transformer": 0.015, "mlp": 0.008}
"""The length of a step, over the number of ranks. It leaves two cores idle for much of the time."""


class Run(NamedTuple):
    """One training. A single rank is all-reduce with ``ranks=1``."""

    task: str
    ranks: int
    rate: float
    """The peak learning rate; for `auto`, its `lr_scale`."""
    side: str = "all_reduce"
    """A key of EXCHANGES. After a blank, options of that exchange may follow, as a YAML mapping."""
    mode: str = "baseline"
    """baseline: one model takes the batches of all ranks; mpi: real ranks; simulated: ranks on a virtual clock."""
    steps: int = STEPS
    slow: bool = False
    """Whether every fourth rank is slow. These runs also record a curve."""
    lookahead: int = 0
    """The steps by which a baseline's gradients are taken ahead."""
    delay: float = 0.0
    """The steps that a simulated message takes."""
    seed: int = 0


COLUMNS: Final = (
    *Run._fields,
    "valid_loss",
    "test_loss",
    "test_accuracy",
    "steps_made",  # the mean over the ranks
    "bytes_fraction",  # on the wire, over those of a float32 ring all-reduce in each step
    "pace_s",
    "time",  # in paces; for a baseline, in steps
    "overrun_fraction",
    "cpu_s",
    "curve",  # JSON: the time, test loss and test accuracy of each snapshot
)


class Results:
    """The file ``runs.csv`` in a folder. Several processes of one machine may add different runs at once."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._folder = folder

    @contextmanager
    def _locked(self) -> Iterator[ResumableCsv]:
        descriptor = os.open(self._folder, os.O_RDONLY)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield ResumableCsv(self._folder / "runs.csv", COLUMNS, Run._fields)
        finally:
            os.close(descriptor)

    def find(self, **values: object) -> list[dict[str, str]]:
        """Return the rows that have these values."""
        with self._locked() as rows:
            return [row for row in rows if all(row[name] == str(value) for name, value in values.items())]

    def add(self, run: Run, measured: Mapping[str, Any]) -> None:
        """Store and print a finished run."""
        row = run._asdict()
        for name, value in measured.items():
            row[name] = round(value, 4) if isinstance(value, float) else value
        with self._locked() as rows:
            rows.append(row)
        print(*(f"{name}={value}" for name, value in row.items() if name != "curve"), flush=True)

    def best_baseline(self, task: str, ranks: int, steps: int = STEPS, **fixed: object) -> Run | None:
        """Return the all-reduce with the lowest validation loss at seed 0; None if there is none yet."""
        tried = self.find(task=task, ranks=ranks, mode="baseline", steps=steps, slow=False, seed=0, **fixed)
        if not tried:
            return None
        best = min(tried, key=lambda row: float(row["valid_loss"]))
        return Run(task, ranks, float(best["rate"]), steps=steps, lookahead=int(best["lookahead"]))
