"""The file of a landscape. It is small, and replaced as a whole.

## Landscapes

`structlearn landscape` writes `landscape.h5`, which can be read while it is being measured.

| name | content |
|---|---|
| `x`, `y` | the coordinates. A line has no `y`. On a path, `y` is 0 for the straight line and 1 for the bent one |
| `loss` | `loss[i, j]` is at `x[i]`, `y[j]`; far from a minimum it may be infinite or NaN |
| `accuracy` | in the same way; NaN in a regression |
| `done` | which points have been measured; the others are NaN |
| `runs/place`, `runs/loss`, `runs/accuracy`, `runs/done` | the same for the runs themselves, a row each |
| attributes `format`, `version`, `samples` | "structlearn landscape", 1, and the number of samples |
| attributes `options`, `runs`, `inputs` | JSON: the options, the run folders, and checksums of weights and samples |

A path also has `bend.safetensors`, with its trained point: `middle.NAME` for each parameter in which the runs differ.
"""

import io
import json
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import product
from pathlib import Path
from typing import Any, Final, Self

import numpy as np

from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.reporting.live_scores import finite_or_none
from structlearn.hpc.runtime.errors import ConfigError, RunError

LANDSCAPE_FILE: Final = "landscape.h5"
FORMAT_NAME: Final = "structlearn landscape"
FORMAT_VERSION: Final = 1
Point = tuple[float, ...]
_LOSS_TOLERANCE: Final = 0.01
"""Relative difference up to which a loss counts as the same: devices round differently, most of all in bfloat16."""


@dataclass(eq=False)
class LandscapeResult:
    """A landscape, complete or partly measured.

    Attributes:
        options: the options that affect the result.
        inputs: checksums of the `weights` of each run and of the `data`; the `loss` of each run on one batch.
        runs: the runs' folders, as they were given.
        samples: number of samples that each loss is computed on.
        axes: values of each coordinate.
        marks: coordinates of the runs.
        scores: loss and accuracy of the measured points.
    """

    options: dict[str, Any]
    inputs: dict[str, Any]
    runs: list[str]
    samples: int
    axes: list[list[float]]
    marks: list[Point]
    scores: dict[Point, Sequence[float]] = field(default_factory=dict)

    def points(self) -> list[Point]:
        """Return all points to measure, each once: those of the runs, then the grid."""
        return list(dict.fromkeys([*self.marks, *product(*self.axes)]))

    def missing(self) -> list[Point]:
        """Return the points that are not done."""
        return [point for point in self.points() if point not in self.scores]

    def check_same(self, earlier: Self, folder: Path) -> None:
        """Raise ConfigError if an earlier result has different options, weights, samples or code."""
        lines = [
            f"{key}: {earlier.options.get(key)} in the folder, {self.options.get(key)} given"
            for key in self.options | earlier.options
            if self.options.get(key) != earlier.options.get(key)
        ]
        names = {"weights": "the runs have other weights", "data": "the samples are others"}
        lines += [text for key, text in names.items() if self.inputs[key] != earlier.inputs[key]]
        if not lines and not np.allclose(
            self.inputs["loss"], earlier.inputs["loss"], _LOSS_TOLERANCE, 1e-6, equal_nan=True
        ):
            lines = ["the same weights give another loss: the code of the network or of the loss has changed"]
        if lines:
            raise ConfigError(
                f"{folder}: holds another landscape ({'; '.join(lines)}); choose another --out, or remove it"
            )

    def write(self, folder: Path) -> None:
        """Replace the file in a folder. HDF5 writes into memory, so that it needs no locks of the file system."""
        import h5py  # not at the start of every command

        buffer = io.BytesIO()
        with h5py.File(buffer, "w") as file:
            file.attrs.update(format=FORMAT_NAME, version=FORMAT_VERSION, samples=self.samples)
            file.attrs.update({key: json.dumps(getattr(self, key)) for key in ("options", "inputs", "runs")})
            arrays = dict(zip("xy", map(np.array, self.axes), strict=False)) | {"runs/place": np.array(self.marks)}
            arrays |= self._score_arrays(product(*self.axes), [len(axis) for axis in self.axes], "")
            arrays |= self._score_arrays(self.marks, [len(self.marks)], "runs/")
            for name, values in arrays.items():
                file.create_dataset(name, data=values, fletcher32=True)
        write_atomically(folder / LANDSCAPE_FILE, buffer.getvalue())

    def _score_arrays(self, points: Iterable[Point], shape: Sequence[int], group: str) -> dict[str, Any]:
        found = [self.scores.get(point) for point in points]
        loss, accuracy = np.array([each or (math.nan, math.nan) for each in found]).T
        arrays = {"loss": loss, "accuracy": accuracy, "done": np.array([each is not None for each in found])}
        return {f"{group}{name}": values.reshape(shape) for name, values in arrays.items()}

    @classmethod
    def read(cls, folder: Path) -> Self | None:
        """Return the result in a folder; None if it has none. Raises RunError if the file is not one of ours."""
        import h5py

        try:
            content = (folder / LANDSCAPE_FILE).read_bytes()
        except FileNotFoundError:
            return None
        try:
            with h5py.File(io.BytesIO(content)) as file:
                if (file.attrs["format"], file.attrs["version"]) != (FORMAT_NAME, FORMAT_VERSION):
                    raise ValueError("another format or version")  # noqa: TRY301 - one message for all
                options, inputs, runs = (json.loads(file.attrs[key]) for key in ("options", "inputs", "runs"))
                axes = [file[name][()].tolist() for name in "xy" if name in file]
                marks = [tuple(position) for position in file["runs/place"][()].tolist()]
                found = cls(options, inputs, runs, int(file.attrs["samples"]), axes, marks)
                for group, points in ((file, product(*axes)), (file["runs"], marks)):
                    columns = (group[name][()].ravel().tolist() for name in ("done", "loss", "accuracy"))
                    found.scores |= {point: row for point, done, *row in zip(points, *columns, strict=True) if done}
                return found
        except (OSError, KeyError, ValueError, TypeError, RuntimeError) as error:
            raise RunError(
                f"{folder / LANDSCAPE_FILE}: cannot be read as a landscape ({error}); remove it, or choose another "
                f"--out"
            ) from None

    def summary(self) -> dict[str, Any]:
        """Return the main numbers of a complete result; None stands for a number that is not finite."""
        grid = np.reshape([self.scores[point][0] for point in product(*self.axes)], [len(each) for each in self.axes])
        finite = grid[np.isfinite(grid)].tolist()
        runs = []
        for run, position in zip(self.runs, self.marks, strict=True):
            loss, accuracy = map(finite_or_none, self.scores[position])
            runs.append({"run_dir": run, "place": position, "loss": loss, "accuracy": accuracy})
        numbers = {"lowest": min(finite, default=math.nan), "highest": max(finite, default=math.nan)}
        if len(self.marks) == 2 and any(0 < x < 1 for x in self.axes[0]):
            between = grid[[0 <= x <= 1 for x in self.axes[0]]].reshape(-1, grid.size // len(grid))
            higher = np.max([self.scores[position][0] for position in self.marks])
            with np.errstate(invalid="ignore"):
                rises = between.max(0, initial=higher) - higher
            numbers |= dict(zip(("barrier", "bent_barrier"), rises.tolist(), strict=False))
        counts = {"samples": self.samples, "not_finite": grid.size - len(finite)}
        return self.options | counts | {"runs": runs} | {key: finite_or_none(value) for key, value in numbers.items()}
