"""The folder of a sweep: its list of runs, its submission log and its lock.

ID/                        one run folder per run, named by the run's id
sweep/runs.json            the runs in order, with their labels and resources; replaced atomically
sweep/submissions.jsonl    one line per submission: which jobs train which runs
sweep/code.json            a checksum of each custom module (see code_changes.py)
sweep/halving.json         the halving rule, and the runs' scores at its rungs (see halving_state.py)
sweep/halted               exists while the whole sweep is cancelled: no run is promoted
sweep/logs/                the output of the jobs, and submitit's files
"""

import contextlib
import json
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.config.fence import fenced
from structlearn.hpc.config.folder import LOCK, append_line, write_atomically
from structlearn.hpc.config.lease import Lease
from structlearn.hpc.errors import ConfigError, RunError
from structlearn.jobs.sweep.expansion import Run
from structlearn.jobs.sweep.resources import Resources

OWN: Final = "sweep"
RUNS: Final = "runs.json"
SUBMISSIONS: Final = "submissions.jsonl"
LOGS: Final = "logs"
PATIENCE_S: Final = 120.0
"""Seconds to wait for another command's submission. Submitting thousands of runs takes seconds."""


@dataclass(frozen=True)
class Planned:
    """A run of a sweep, as listed in the sweep's folder."""

    id: str
    label: str
    resources: Resources


@dataclass(frozen=True)
class Submission:
    """Jobs that were submitted together.

    Attributes:
        time: Unix time of the submission.
        cluster: the cluster's name.
        jobs: maps each job's name in the scheduler to the ids of its runs, in order.
        origin: the code and environment that submitted them (see provenance.py).
    """

    time: float
    cluster: str
    jobs: dict[str, list[str]]
    origin: dict[str, Any] = field(default_factory=dict)


class SweepFolder:
    """A sweep's folder. Several commands may use it at the same time.

    Args:
        path: the folder; `run_dir` of the sweep file.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.own = path / OWN
        self.halving, self.halted = self.own / "halving.json", self.own / "halted"

    @classmethod
    def existing(cls, path: Path) -> "SweepFolder":
        """Return the folder of a submitted sweep. Raises ConfigError if there is none."""
        folder = cls(path)
        if not (folder.own / RUNS).exists():
            raise ConfigError(f"{path}: holds no sweep; give the run_dir of a sweep file that was submitted")
        return folder

    @property
    def logs(self) -> Path:
        """The folder for the output of jobs."""
        return self.own / LOGS

    def run_dir(self, identifier: str) -> Path:
        """The folder of a run."""
        return self.path / identifier

    @contextlib.contextmanager
    def locked(self, patience_s: float | None = None, give_up: Callable[[], bool] = lambda: False) -> Iterator[None]:
        """Hold the sweep's lock. Only one command submits at a time, so that no run is submitted twice.

        Waiting ends after `patience_s`, or as soon as `give_up` returns True.

        Raises:
            RunError: another command does not release the lock in time, or took it while this one was suspended.
        """
        patience_s = patience_s or PATIENCE_S
        self.own.mkdir(parents=True, exist_ok=True)
        with Lease(self.own / LOCK) as lease:
            until = time.monotonic() + patience_s
            while not lease.take(min(1.0, patience_s)):
                if time.monotonic() < until and not give_up():
                    continue
                raise RunError(
                    f"{self.path}: another structlearn command has been submitting this sweep for more than "
                    f"{patience_s:.0f} s; wait for it, or end it"
                )
            with fenced(lambda: self._check(lease)):
                yield

    def _check(self, lease: Lease) -> None:
        if not lease.kept():
            raise RunError(
                f"{self.path}: another structlearn command has taken this sweep while this one was suspended or cut "
                f"off; run this one again, which submits only what is missing"
            )

    def runs(self) -> dict[str, Planned]:
        """Return all runs by id, in their order.

        Raises:
            ConfigError: the list is damaged.
        """
        path = self.own / RUNS
        try:
            entries = json.loads(path.read_text(encoding="utf-8"))["runs"]
            return {key: Planned(key, each["label"], Resources(**each["resources"])) for key, each in entries.items()}
        except FileNotFoundError:
            return {}
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
            raise ConfigError(
                f"{path}: cannot be read ({error}); submit the sweep again with this file moved away: runs that are "
                f"done stay done"
            ) from None

    def add(self, runs: Sequence[Run]) -> None:
        """Add runs to the list, and update the resources of those already in it."""
        known = self.runs() | {run.id: Planned(run.id, run.label, run.resources) for run in runs}
        entries = {key: {"label": each.label, "resources": asdict(each.resources)} for key, each in known.items()}
        self.logs.mkdir(parents=True, exist_ok=True)
        write_atomically(self.own / RUNS, json.dumps({"runs": entries}) + "\n")

    def submissions(self) -> list[Submission]:
        """Return all submissions, oldest first. A line truncated by a crash is skipped."""
        try:
            lines = (self.own / SUBMISSIONS).read_text(encoding="utf-8").splitlines()
        except OSError:
            return []
        found = []
        for line in lines:
            with contextlib.suppress(ValueError, TypeError, KeyError):
                values: dict[str, Any] = json.loads(line)
                found.append(Submission(values["time"], values["cluster"], values["jobs"], values.get("origin", {})))
        return found

    def note(self, submission: Submission) -> None:
        """Append a submission to the log, and sync it to disk."""
        append_line(self.own / SUBMISSIONS, json.dumps(asdict(submission)))
