"""The options of a landscape measurement, validated without torch."""

import hashlib
import json
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal

from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.runtime.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Callable

LANDSCAPES_FOLDER: Final = "landscapes"
"""Folder of the results in a run's folder."""
MAX_POINTS: Final = 501
SliceKind = Literal["random", "line", "plane", "path"]
_GRIDS: Final = {"random": (51, 1.0), "line": (41, 0.5), "plane": (51, 0.25), "path": (41, 0.0)}
"""Default points and margin of each kind. They repeat the slices' defaults, because they name the result's folder."""


@dataclass(frozen=True)
class LandscapeRequest:
    """A landscape of one to three runs. Fields are the options of the command; None stands for a default.

    Raises:
        ConfigError: a value is not allowed, or would have no effect.
    """

    runs: tuple[str, ...]
    bend: bool = False
    points: int | None = None
    margin: float | None = None
    samples: int = 5000
    part: Literal["train", "valid", "test"] = "train"
    statistics: Literal["kept", "anew"] | None = None
    seed: int | None = None
    bend_steps: int | None = None
    bend_lr: float | None = None

    def __post_init__(self) -> None:
        if len(self.runs) > 3:
            raise ConfigError(f"--with: got {len(self.runs) - 1} runs; give one for a line, or two for a plane")
        if self.bend and len(self.runs) != 2:
            raise ConfigError(f"--bend: a path connects two runs, but got {len(self.runs)}; give --with RUN_DIR once")
        rules: tuple[tuple[str, Any, str, Callable[[Any], bool]], ...] = (
            ("points", self.points, f"2 to {MAX_POINTS}", lambda n: 2 <= n <= MAX_POINTS),
            ("margin", self.margin, "a number from 0 to 1000", lambda x: 0 <= x <= 1000),
            ("margin", self.margin, "0.000001 or more around one run", lambda x: x >= 1e-6 or len(self.runs) > 1),
            ("margin", self.margin, "none with --bend: a path ends at its runs", lambda x: not (x and self.bend)),
            ("samples", self.samples, "2 or more", lambda n: n >= 2),
            ("statistics", self.statistics, "anew with --bend", lambda word: word == "anew" or not self.bend),
            ("seed", self.seed, "0 or more", lambda n: n >= 0),
            ("seed", self.seed, "none: nothing here is random", lambda _: self.kind in {"random", "path"}),
            ("bend-steps", self.bend_steps, "1 to 1,000,000,000, with --bend", lambda n: self.bend and 0 < n <= 1e9),
            ("bend-lr", self.bend_lr, "above 0 and up to 1000, with --bend", lambda x: self.bend and 0 < x <= 1000),
        )
        for option, value, allowed, fine in rules:
            if value is not None and not fine(value):
                raise ConfigError(f"--{option}: got {value}; give {allowed}")

    @property
    def kind(self) -> SliceKind:
        """The kind of slice."""
        kinds: tuple[SliceKind, ...] = ("random", "path" if self.bend else "line", "plane")
        return kinds[len(self.runs) - 1]

    def options(self) -> dict[str, Any]:
        """Return all options that affect the result, with defaults filled in."""
        points, margin = _GRIDS[self.kind]
        options: dict[str, Any] = {
            "kind": self.kind,
            "points": self.points or points,
            "margin": margin if self.margin is None else self.margin + 0.0,
            "samples": self.samples,
            "part": self.part,
            "statistics": self.statistics or ("kept" if self.kind == "random" else "anew"),
        }
        options |= {"seed": self.seed or 0} if self.kind in {"random", "path"} else {}
        return options | ({"bend_steps": self.bend_steps or 2000, "bend_lr": self.bend_lr or 0.01} if self.bend else {})

    def folder(self) -> Path:
        """Return the default folder of the result, whose name changes with the options and the runs' configurations.

        Raises:
            ConfigError: a folder holds no run.
        """
        names = []
        for run in self.runs:
            if (config := load_frozen_config(Path(run))) is None:
                raise ConfigError(f"{run}: holds no run (no config.yaml); give the folder that a run was trained in")
            names.append(compute_run_id(config))
        digest = hashlib.blake2b(json.dumps([self.options(), names], sort_keys=True).encode(), digest_size=4)
        return Path(self.runs[0]) / LANDSCAPES_FOLDER / f"{self.kind}-{digest.hexdigest()}"
