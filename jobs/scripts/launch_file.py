"""``launch.json``: what a job needs to start a script run. The folders of other runs do not have this file."""

import json
import shlex
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any, Final, Self

from structlearn.arguments.selected_epoch import Rule
from structlearn.arguments.stored_json import from_json, to_json
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.runtime.path_checks import path_exists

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

    words: Annotated[list[str], "words"]
    working_dir: Annotated[str, "working_dir"]
    variables: Annotated[dict[str, str], "variables"] = field(default_factory=dict)
    launcher: Annotated[str, "launcher"] = "auto"
    epochs: Annotated[int, "epochs"] = 0
    monitor: Annotated[str, "monitor"] = ""
    mode: Annotated[str, "mode"] = ""
    max_requeues: Annotated[int | None, "max_requeues"] = None
    loggers: Annotated[list[dict[str, Any]], "loggers"] = field(default_factory=list)
    rank_variables: Annotated[bool, "rank_variables"] = True
    answer: Annotated[str, "answer"] = ""

    @classmethod
    def read(cls, run_dir: Path) -> Self:
        """Read the file of a run. Raises OSError."""
        return from_json(cls, json.loads((run_dir / LAUNCH_FILE).read_bytes()))

    def write(self, run_dir: Path) -> None:
        """Replace the file of a run. Raises OSError."""
        write_atomically(run_dir / LAUNCH_FILE, json.dumps(to_json(self), indent=1) + "\n")

    @property
    def rule(self) -> Rule:
        """What selects the run's result."""
        return Rule(self.answer, self.monitor, self.mode)

    def command_line(self) -> str:
        """Return the command as it would be typed into a shell. It is only for display."""
        assignments = (f"{name}={shlex.quote(value)}" for name, value in self.variables.items())
        return " ".join([*assignments, shlex.join(self.words)])


def is_script_run(run_dir: Path) -> bool:
    """Return whether a folder is that of a script run."""
    return path_exists(run_dir / LAUNCH_FILE)
