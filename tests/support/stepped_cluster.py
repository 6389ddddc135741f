"""A stand-in for SLURM. Its jobs use the real run queue, in an order that the test chooses."""

import itertools
import json
from collections import Counter
from pathlib import Path

from structlearn.hpc.runtime.errors import RunError
from structlearn.jobs.clusters.backends import BACKENDS, query_run_states
from structlearn.jobs.commands.promote import submit_promoted
from structlearn.jobs.commands.retry import retry_runs
from structlearn.jobs.commands.status import print_status
from structlearn.jobs.sweep.planning.drop_models import drop_trial_models
from structlearn.jobs.sweep.planning.run_queue import RunQueue
from structlearn.jobs.sweep.state.attempts import (
    needs_manual_retry,
    read_attempts,
)
from structlearn.jobs.sweep.state.disk_room import is_disk_full_error, report_full_disk
from structlearn.jobs.sweep.state.run_states import count_states, newest_jobs
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder


class KilledError(BaseException):
    """A job dies."""


class SteppedCluster:
    """A cluster whose jobs move when a test says so. A subclass has `_train(run_dir, epochs)`."""

    def __init__(self, path: Path, monkeypatch) -> None:
        monkeypatch.setitem(BACKENDS, "slurm", self)
        monkeypatch.setattr(
            RunQueue, "_request_jobs", lambda _, folder, **when: submit_promoted(folder, "slurm", **when)
        )
        monkeypatch.setattr("os.fsync", lambda _: None)
        self.file, self.folder = path / "sweep.yaml", SweepFolder(path / "runs")
        self.jobs, self.numbers, self.starts, self.busy = {}, itertools.count(), Counter(), {}
        self.started = set()
        self.outcome = lambda _: "epochs"

    def submit(self, jobs, resources, *_):
        names = [f"job{next(self.numbers)}" for _ in jobs]
        self.jobs |= {name: self._job(name, run_dirs, resources) for name, run_dirs in zip(names, jobs, strict=True)}
        yield names

    def job_states(self, names, _):
        return dict.fromkeys(self.jobs.keys() & names, "running")

    def pending_reasons(self, _):
        return {}

    def preview(self, *_):
        return ""

    def cancel(self, names) -> None:
        for name in names:
            self.jobs.pop(name, None)

    def _job(self, name, run_dirs, resources):
        """Take the steps of a job. A full disk ends it as it ends a `JobController`."""
        try:
            yield from self._train_runs(name, run_dirs, resources)
        except (RunError, OSError) as error:
            if not is_disk_full_error(error):
                raise
            report_full_disk(self.folder, error)
            drop_trial_models(self.folder)

    def _train_runs(self, name, run_dirs, resources):
        def mine(run_dir):
            return newest_jobs(self.folder.submissions()).get(run_dir.name) == ("slurm", name)

        for run_dir, rung in RunQueue(run_dirs, "slurm", name, resources, mine)():
            planned = self.folder.runs().get(run_dir.name)
            assert planned.resources == resources if planned else needs_manual_retry(read_attempts(run_dir))
            if mine(run_dir):
                assert self.busy.get(run_dir) not in self.jobs, "two jobs train one run"
                self.busy[run_dir] = name
                yield
                if not needs_manual_retry(read_attempts(run_dir)):
                    self._train(run_dir, rung or 9)
                del self.busy[run_dir]
                drop_trial_models(self.folder)
                yield

    def step(self, name=None) -> None:
        name = name or next(iter(self.jobs))
        self.started.add(name)
        try:
            next(self.jobs[name])
        except StopIteration, KilledError:
            del self.jobs[name]

    def finish(self) -> dict[str, int]:
        """Run all jobs, one after the other; return the counts of the runs' states."""
        while self.jobs:
            self.step()
        return count_states(query_run_states(self.folder))

    def retry(self, *, failed=False) -> None:
        assert retry_runs(self.folder.path, None, failed=failed) == 0

    def status(self, capsys, *, as_json=False):
        capsys.readouterr()
        print_status(self.folder.path, everything=False, as_json=as_json)
        said = capsys.readouterr().out
        return json.loads(said) if as_json else " ".join(said.split())
