"""Which of the values that a script has logged is the result of a finished run, for halving and searches."""

import contextlib
import math
from pathlib import Path

from structlearn.hpc.locks.hdf5_unlocked import open_unlocked
from structlearn.hpc.run_folder import RECORD_FILE
from structlearn.jobs.scripts.launch_file import ScriptLaunch


def script_answer(run_dir: Path, name: str) -> str:
    """Return whether a run counts with the `best` or the `last` value of a name."""
    from structlearn.hpc.script.script_record import implied_answer  # loads h5py

    with contextlib.suppress(OSError, ValueError):
        return ScriptLaunch.read(run_dir).answer or implied_answer(name)
    return implied_answer(name)


def read_best_value(run_dir: Path, name: str, mode: str, *, default: float) -> float:
    """Return the best finite value of a name, by epoch or else by step; `default` if the record has none.

    Raises:
        OSError, RuntimeError: the record cannot be read.
    """
    from structlearn.hpc.script.script_record import dataset_name

    with contextlib.suppress(KeyError, ValueError), open_unlocked(run_dir / RECORD_FILE) as file:
        for path in (f"epochs/{dataset_name(name)}", f"steps/{dataset_name(name)}"):
            values = list(filter(math.isfinite, file[path][()].tolist())) if path in file else []
            if values:
                return float(min(values) if mode == "min" else max(values))
    return default
