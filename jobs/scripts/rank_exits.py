"""How each rank of a script has exited, as small files in the run's folder.

A launcher's exit code cannot tell: srun reports the highest code of its tasks, and torchrun turns every code into 1.
"""

import contextlib
import json
import shutil
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.run_folder import LOGS_DIR

_EXITS_DIR: Final = Path(LOGS_DIR, "exits")


@dataclass(frozen=True)
class RankExit:
    """The exit of one process of a script.

    Attributes:
        rank: its rank, or the index of its node if the script starts its own ranks.
        code: its exit code; the negated number of a fatal signal.
        time: Unix time of the exit.
        interrupted: whether it may have exited because the run was being stopped, whatever its code.
        lines: the last lines of its output.
    """

    rank: int
    code: int
    time: float
    interrupted: bool
    lines: list[str]

    def write(self, run_dir: Path) -> None:
        """Write the file of this rank. Raises OSError."""
        write_atomically(run_dir / _EXITS_DIR / f"{self.rank}.json", json.dumps(asdict(self)), durable=False)


def clear_exits(run_dir: Path) -> None:
    """Remove the files of the previous attempt."""
    shutil.rmtree(run_dir / _EXITS_DIR, ignore_errors=True)
    (run_dir / _EXITS_DIR).mkdir(parents=True, exist_ok=True)


def read_exits(run_dir: Path) -> list[RankExit]:
    """Return the exits so far, earliest first."""
    found = []
    for path in (run_dir / _EXITS_DIR).glob("[0-9]*.json"):
        with contextlib.suppress(OSError, ValueError):
            found.append(RankExit(**json.loads(path.read_bytes())))
    return sorted(found, key=lambda each: each.time)
