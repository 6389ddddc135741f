"""``launch.json``: what a job needs to start a script run. The folders of other runs do not have this file."""

import json
import shlex
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import Any, Final, Self

from structlearn.hpc.locks.atomic_write import write_atomically

LAUNCH_FILE: Final = "launch.json"


@dataclass(frozen=True)
class ScriptLaunch:
    """How a script run starts.

    Attributes:
        words: the program and its arguments, with the run's values.
        working_dir: the directory of ``structlearn submit``.
        variables: the environment variables that the command sets.
        launcher: auto, srun, mpiexec, torchrun or none.
        epochs: the planned number of epochs; 0 if it is not known.
        monitor: the logged name by which runs are compared; empty if there is none.
        mode: min or max, for the monitor.
        max_requeues: how often in a row it is requeued without a new checkpoint; None: the default.
        loggers: the entries of the key `loggers`.
        rank_variables: False if the only rank starts as by hand, without a launcher's variables.
        answer: `monitor.answer`; empty: as the monitor's name implies.
    """

    words: list[str]
    working_dir: str
    variables: dict[str, str] = field(default_factory=dict)
    launcher: str = "auto"
    epochs: int = 0
    monitor: str = ""
    mode: str = ""
    max_requeues: int | None = None
    loggers: list[dict[str, Any]] = field(default_factory=list)
    rank_variables: bool = True
    answer: str = ""

    @classmethod
    def read(cls, run_dir: Path) -> Self:
        """Read the file of a run. Raises OSError."""
        values = json.loads((run_dir / LAUNCH_FILE).read_bytes())
        return cls(**{each.name: values[each.name] for each in fields(cls) if each.name in values})

    def write(self, run_dir: Path) -> None:
        """Replace the file of a run. Raises OSError."""
        write_atomically(run_dir / LAUNCH_FILE, json.dumps(asdict(self), indent=1) + "\n")

    def command_line(self) -> str:
        """Return the command as it would be typed into a shell. It is only for display."""
        assignments = (f"{name}={shlex.quote(value)}" for name, value in self.variables.items())
        return " ".join([*assignments, shlex.join(self.words)])


def is_script_run(run_dir: Path) -> bool:
    """Return whether a folder is that of a script run."""
    return (run_dir / LAUNCH_FILE).exists()
