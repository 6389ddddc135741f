"""Choose a hyperparameter on a grid with few runs, and keep every run in a resumable CSV file."""

import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from structlearn.analysis.resumable_csv import ResumableCsv


def climb(grid: Sequence[float], start: float, score: Callable[[float], float]) -> float:
    """Move from `start` to the better neighbor on the grid until neither scores higher, and return that value.

    A score of 0 means that training diverged; the search then starts at the next lower value that trains.
    """
    index = grid.index(start)
    while index > 0 and score(grid[index]) == 0:
        index -= 1
    while True:
        neighbors = [each for each in (index, index - 1, index + 1) if 0 <= each < len(grid)]
        best = max(neighbors, key=lambda each: score(grid[each]))
        if best == index:
            return grid[index]
        index = best


class StoredRuns:
    """Runs that are trained when they are first asked for.

    Args:
        path: The CSV file. Its last column is the process time of each run.
        key: The fields of the named tuple that describes a run.
        measured: The columns that `train` returns, among them `valid_accuracy`.
        train: Trains one run.
    """

    def __init__(
        self, path: Path, key: Sequence[str], measured: Sequence[str], train: Callable[[Any], Mapping[str, Any]]
    ) -> None:
        self._rows = ResumableCsv(path, [*key, *measured, "seconds"], key=key)
        self._key, self._train = key, train

    def row(self, run: tuple[Any, ...]) -> dict[str, str]:
        """Return the row of a run."""
        key = {name: str(value) for name, value in zip(self._key, run, strict=True)}
        if not self._rows.has(*run):
            start = time.process_time()
            row = {**key, **self._train(run), "seconds": f"{time.process_time() - start:.1f}"}
            self._rows.append(row)
            print(*(str(value)[:20] for value in row.values()), flush=True)
        return next(row for row in self._rows if key.items() <= row.items())

    def tune(self, run: Any, field: str, grid: Sequence[float], seeds: int = 1) -> Any:
        """Return the run with the value of `field` that validates best over `seeds` seeds, climbing from its own."""

        def score(value: float) -> float:
            rows = [self.row(run._replace(**{field: value}, seed=seed)) for seed in range(seeds)]
            return sum(float(row["valid_accuracy"]) for row in rows)

        return run._replace(**{field: climb(grid, getattr(run, field), score)})
