"""The folder of a sweep: its list of runs, its submission log and its lock.

## Sweep folder

| file | content |
|---|---|
| `ID/` | the [folder of a run](#run-folder), named by its `run_id` |
| `sweep/runs.json` | under `runs`, the `label` and `resources` of each run by its id, in order; replaced atomically |
| `sweep/submissions.jsonl` | a line for each submission |
| `sweep/defaults.json` | the `defaults_version` that the sweep began with |
| `sweep/code.json` | a checksum of each custom module or script |
| `sweep/halving.json` | the halving rule, and the runs' scores at its rungs |
| `sweep/search.json` | with `sampler: tpe`, the settings so far and their results |
| `sweep/halted` | exists while the whole sweep is cancelled: no run is promoted, and no setting drawn |
| `sweep/logs/` | the output of the jobs, and submitit's files |

A line of `submissions.jsonl` has:
"""

import contextlib
import json
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.locks.atomic_write import append_line, write_atomically
from structlearn.hpc.locks.fence import write_fence
from structlearn.hpc.locks.lease import Lease
from structlearn.hpc.run_folder import LOCK_FILE, SWEEP_DIR
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.jobs.sweep.resources import Resources
from structlearn.jobs.sweep.run_kind import Run

METADATA_DIR: Final = SWEEP_DIR
RUNS_FILE: Final = "runs.json"
SUBMISSIONS_FILE: Final = "submissions.jsonl"
JOB_LOGS_DIR: Final = "logs"
LOCK_TIMEOUT_S: Final = 120.0
"""Seconds to wait for another command's submission. Submitting thousands of runs takes seconds."""


@dataclass(frozen=True)
class PlannedRun:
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
        origin: the code and environment that submitted them.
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
        self.metadata = path / METADATA_DIR
        self.halving_file, self.halted_file = self.metadata / "halving.json", self.metadata / "halted"
        self.search_file = self.metadata / "search.json"

    @classmethod
    def existing(cls, path: Path) -> "SweepFolder":
        """Return the folder of a submitted sweep. Raises ConfigError if there is none."""
        folder = cls(path)
        if not (folder.metadata / RUNS_FILE).exists():
            raise ConfigError(f"{path}: contains no sweep; give the run_dir of a sweep file that was submitted")
        return folder

    @property
    def logs(self) -> Path:
        """The folder for the output of jobs."""
        return self.metadata / JOB_LOGS_DIR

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
        patience_s = patience_s or LOCK_TIMEOUT_S
        self.metadata.mkdir(parents=True, exist_ok=True)
        with Lease(self.metadata / LOCK_FILE) as lease:
            until = time.monotonic() + patience_s
            while not lease.acquire(min(1.0, patience_s)):
                if time.monotonic() < until and not give_up():
                    continue
                raise RunError(
                    f"{self.path}: another structlearn command has been submitting this sweep for more than "
                    f"{patience_s:.0f} s; wait for it, or end it"
                )
            with write_fence(lambda: self._check_lease(lease)):
                yield

    def _check_lease(self, lease: Lease) -> None:
        if not lease.is_still_held():
            raise RunError(
                f"{self.path}: another structlearn command has taken this sweep while this one was suspended or cut "
                f"off; run this one again, which submits only what is missing"
            )

    def runs(self) -> dict[str, PlannedRun]:
        """Return all runs by id, in their order.

        Raises:
            ConfigError: the list is damaged.
        """
        path = self.metadata / RUNS_FILE
        try:
            entries = json.loads(path.read_text(encoding="utf-8"))["runs"]
            return {
                key: PlannedRun(key, each["label"], Resources(**each["resources"])) for key, each in entries.items()
            }
        except FileNotFoundError:
            return {}
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
            raise ConfigError(
                f"{path}: cannot be read ({error}); submit the sweep again with this file moved away: runs that are "
                f"done stay done"
            ) from None

    def add_runs(self, runs: Sequence[Run]) -> None:
        """Add runs to the list, and update the resources of those already in it."""
        known = self.runs() | {run.id: PlannedRun(run.id, run.label, run.resources) for run in runs}
        entries = {key: {"label": each.label, "resources": asdict(each.resources)} for key, each in known.items()}
        self.logs.mkdir(parents=True, exist_ok=True)
        write_atomically(self.metadata / RUNS_FILE, json.dumps({"runs": entries}) + "\n")

    def submissions(self) -> list[Submission]:
        """Return all submissions, oldest first. A line truncated by a crash is skipped."""
        try:
            lines = (self.metadata / SUBMISSIONS_FILE).read_text(encoding="utf-8").splitlines()
        except OSError:
            return []
        found = []
        for line in lines:
            with contextlib.suppress(ValueError, TypeError, KeyError):
                values: dict[str, Any] = json.loads(line)
                found.append(Submission(values["time"], values["cluster"], values["jobs"], values.get("origin", {})))
        return found

    def append_submission(self, submission: Submission) -> None:
        """Append a submission to the log, and sync it to disk."""
        append_line(self.metadata / SUBMISSIONS_FILE, json.dumps(asdict(submission)))


def resolve_run_id(known: Collection[str], run: str) -> str:
    """Return the run id that starts with `run`. Raises ConfigError unless exactly one does."""
    names = [name for name in known if name.startswith(run)]
    if len(names) == 1:
        return names[0]
    few = f"; it is a prefix of {len(names)} ids: {', '.join(names[:3])}" if names else ""
    raise ConfigError(f"{run}: no run of this sweep has this id{few}; structlearn status lists their ids")
