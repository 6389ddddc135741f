"""The runs that the plan wants trained, and that no job has: a winner's seeds, or those that a full queue has refused.

A job that has ended its own runs takes them one by one, and asks for further jobs while any are left. A run that
shares its beginning with a shorter one is here too, but no job takes it before that one has ended.
"""

import itertools
import json
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.runtime.path_checks import path_exists
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder

REQUEST_INTERVAL_S: Final = 300.0
"""Seconds between two requests for jobs, as long as no run is added and no job ends. The queue was full, after all."""


@dataclass
class Backlog:
    """The content of ``sweep/waiting.json``. Changes stay in memory until :meth:`save`.

    Attributes:
        folder: the sweep's folder.
        since: for each run, the number of submissions when it began to wait. Any later one with this run ends the wait,
            so a process that dies after its sbatch leaves no run waiting that has a job.
        after: for each of them that waits for a shorter run, that one's id.
        requested_at: the Unix time at which the cluster last got as many jobs as it would take; 0 if it has not yet.
    """

    folder: SweepFolder
    since: dict[str, int] = field(default_factory=dict)
    after: dict[str, str] = field(default_factory=dict)
    requested_at: float = 0.0
    _is_stored: bool = False

    @classmethod
    def read(cls, folder: SweepFolder) -> Backlog:
        """Load a sweep's backlog. A damaged one is empty: its runs then count as new, and `retry` submits them."""
        backlog = cls(folder, _is_stored=path_exists(folder.waiting_file))
        try:
            values = json.loads(folder.waiting_file.read_bytes())
            backlog.requested_at = float(values["requested_at"])
            backlog.restore(values["since"])
            backlog.after = {
                run: shorter for run, shorter in dict(values.get("after", {})).items() if run in backlog.since
            }
        except OSError, ValueError, LookupError, TypeError:
            backlog.since = {}
        return backlog

    def restore(self, since: Mapping[str, int]) -> None:
        """Add stored entries, except those whose run has got a job since."""
        waiting = dict(since)
        for number, submission in enumerate(self.folder.submissions() if waiting else ()):
            for run in itertools.chain(*submission.jobs.values()):
                if run in waiting and number >= waiting[run]:
                    del waiting[run]
        self.since |= waiting

    @property
    def pending(self) -> list[str]:
        """The runs that a job will take, in order; none while the sweep is cancelled."""
        return [] if not self.since or self.folder.is_halted else list(self.since)

    @property
    def runs(self) -> list[str]:
        """The pending runs that a job may take now."""
        return [run for run in self.pending if run not in self.after]

    @property
    def is_request_due(self) -> bool:
        """Whether runs wait, and the cluster has not been asked lately to take them."""
        return bool(self.runs) and abs(time.time() - self.requested_at) > REQUEST_INTERVAL_S

    def add(self, runs: Iterable[str]) -> None:
        """Let runs wait for a job."""
        if added := list(runs):
            self.since |= dict.fromkeys(added, len(self.folder.submissions()))
            self.requested_at = 0.0

    def discard(self, runs: Iterable[str]) -> None:
        """End the wait of runs that have got a job, or are no longer wanted."""
        for run in runs:
            self.since.pop(run, None)
            self.after.pop(run, None)

    def release(self, runs: Iterable[str]) -> None:
        """Let jobs take runs that have waited for shorter ones."""
        for run in runs:
            if self.after.pop(run, None):
                self.requested_at = 0.0

    def note_request(self) -> None:
        """Note that the cluster has just got as many jobs as it would take."""
        self.requested_at = time.time()

    def save(self) -> None:
        """Write the file, or remove it if no run waits. The caller must hold the sweep's lock."""
        if self.since:
            values = {"since": self.since, "requested_at": self.requested_at}
            values |= {"after": self.after} if self.after else {}
            write_atomically(self.folder.waiting_file, json.dumps(values, separators=(",", ":")) + "\n")
        elif self._is_stored:
            self.folder.waiting_file.unlink(missing_ok=True)
        self._is_stored = bool(self.since)
