"""The size of a run's network and the time of its steps, from its record."""

import math
from itertools import pairwise
from pathlib import Path
from statistics import NormalDist, median
from typing import Any, Final

from structlearn.hpc.config.folder import RECORD
from structlearn.hpc.errors import ConfigError
from structlearn.hpc.unlocked import open_unlocked

WIDEST: Final = 0.5
"""Largest spread of step times that a normal distribution can stand for."""
_PHASES: Final = ("data", "forward", "backward", "optimizer")
_ENOUGH: Final = 5
"""Number of epochs from which the spread is estimated."""
_INSTEAD: Final = "give the folder of a run that has trained an epoch, or --parameters and --step-ms in its place"


def recorded(run: Path) -> dict[str, Any]:
    """Return the fields of a `Work` that a run's folder or record tells: parameters, step_s, and perhaps spread.

    The epochs of the last network's size count, without the first of them, which warms up. A record has no times of
    single steps. Their spread is that which explains the differences between neighbouring epochs; medians leave out
    epochs that were resumed halfway.

    Raises:
        ConfigError: there is no record with an epoch.
    """
    file = run / RECORD if run.is_dir() else run
    if not file.is_file():
        raise ConfigError(f"{file}: no such file; {_INSTEAD}")
    try:
        with open_unlocked(file) as record:
            sizes, ends = (record["epochs"][name][()].tolist() for name in ("parameters", "step"))
            seconds = map(sum, zip(*(record["profile"][name][()].tolist() for name in _PHASES), strict=True))
        epochs = [
            (end - start, took / (end - start))
            for size, (start, end), took in zip(sizes, pairwise([0, *ends]), seconds, strict=False)
            if size == sizes[-1] and end > start and 0 < took < math.inf
        ]
    except (OSError, RuntimeError, KeyError, ValueError, TypeError) as error:  # all are how h5py says "damaged"
        raise ConfigError(f"{file}: not the record of a run ({' '.join(str(error).split())}); {_INSTEAD}") from None
    if not epochs:
        raise ConfigError(f"{file}: no epoch has finished; {_INSTEAD}")
    steps, times = zip(*epochs[1:] or epochs, strict=True)
    found = {"parameters": sizes[-1], "step_s": median(times)}
    if len(times) >= _ENOUGH:
        deviation = median(abs(b - a) for a, b in pairwise(times)) / NormalDist(sigma=math.sqrt(2)).inv_cdf(0.75)
        found["spread"] = min(WIDEST, deviation * math.sqrt(median(steps)) / median(times))
    return found
