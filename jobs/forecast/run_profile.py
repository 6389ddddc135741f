"""Read the model size and the step time of a run from its record."""

import math
from itertools import pairwise
from pathlib import Path
from statistics import NormalDist, median
from typing import Any, Final

from structlearn.hpc.locks.hdf5_unlocked import open_unlocked
from structlearn.hpc.run_folder import RECORD_FILE
from structlearn.hpc.runtime.errors import ConfigError

MAX_SPREAD: Final = 0.5
"""Largest relative spread of step times that a normal distribution can represent."""
_PHASES: Final = ("data", "forward", "backward", "optimizer")
_MIN_EPOCHS_FOR_SPREAD: Final = 5
"""Minimum number of epochs for estimating the spread."""
_ADVICE: Final = "give the folder of a run that has trained an epoch, or --parameters and --step-ms in its place"


def read_workload(run: Path) -> dict[str, Any]:
    """Return the `Workload` fields that a run's folder or record provides: parameters, step_s, and possibly spread.

    Only epochs with the final model size are used, except the first of them, which is warm-up. A record has no times of
    single steps, so their spread is inferred from the differences between consecutive epochs. Medians keep epochs that
    were resumed halfway from distorting the result.

    Raises:
        ConfigError: there is no record with a completed epoch.
    """
    file = run / RECORD_FILE if run.is_dir() else run
    if not file.is_file():
        raise ConfigError(f"{file}: no such file; {_ADVICE}")
    try:
        with open_unlocked(file) as record:
            sizes, ends = (record["epochs"][name][()].tolist() for name in ("parameters", "step"))
            seconds = map(sum, zip(*(record["profile"][name][()].tolist() for name in _PHASES), strict=True))
        epochs = [
            (end - start, took / (end - start))
            for size, (start, end), took in zip(sizes, pairwise([0, *ends]), seconds, strict=False)
            if size == sizes[-1] and end > start and 0 < took < math.inf
        ]
    except (OSError, RuntimeError, KeyError, ValueError, TypeError) as error:  # h5py's errors for a damaged file
        raise ConfigError(f"{file}: not the record of a run ({' '.join(str(error).split())}); {_ADVICE}") from None
    if not epochs:
        raise ConfigError(f"{file}: no epoch has finished; {_ADVICE}")
    steps, times = zip(*epochs[1:] or epochs, strict=True)
    found = {"parameters": sizes[-1], "step_s": median(times)}
    if len(times) >= _MIN_EPOCHS_FOR_SPREAD:
        deviation = median(abs(b - a) for a, b in pairwise(times)) / NormalDist(sigma=math.sqrt(2)).inv_cdf(0.75)
        found["spread"] = min(MAX_SPREAD, deviation * math.sqrt(median(steps)) / median(times))
    return found
