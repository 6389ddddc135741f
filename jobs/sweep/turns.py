"""Choose the next run for a job: those it was submitted with, and under halving promoted runs that no job has taken.

Halving has no process of its own. A job that brings a run to a rung becomes free just when another run may be promoted,
so promotions do not wait in the scheduler's queue. Between two runs, a job:

1. locks the sweep, and copies the scores of the run it has just trained into the halving state;
2. applies the rule, takes the run that goes to the highest rung, and logs this as a submission;
3. saves the state and unlocks;
4. starts ``commands/promote.py`` if promoted runs remain that no job is about to take.

Ranks learn their rung from an environment variable, so it is not part of a run's identity.
"""

import contextlib
import subprocess
import sys
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from importlib import import_module
from pathlib import Path
from typing import Final

from structlearn.hpc.config.folder import read_status
from structlearn.hpc.config.rung import paused_at
from structlearn.hpc.output import say
from structlearn.jobs.sweep.folder import Submission, SweepFolder
from structlearn.jobs.sweep.ladder import Ladder, needs_of
from structlearn.jobs.sweep.resources import Resources

PATIENCE_S: Final = 1800.0
"""Seconds that a job waits for the sweep's lock: a thousand jobs may start together."""

Turn = tuple[Path, int]
"""A run's folder, and the epoch at which it pauses; 0 trains it to the end."""


@dataclass
class Turns:
    """Yields the runs for one job. The caller finishes each before it requests the next.

    Attributes:
        run_dirs: the folders of the runs that the job was submitted with.
        cluster: the cluster's name.
        job: the job's name in the scheduler.
        resources: the job's resources. None for ``--cluster debug``, which trains any run and already holds the lock.
        owns_run: returns whether a run still belongs to this job.
        env: the environment in which further jobs are submitted; None inherits this process's.
    """

    run_dirs: Sequence[Path]
    cluster: str
    job: str
    resources: Resources | None
    mine: Callable[[Path], bool] = lambda _: True
    env: Mapping[str, str] | None = None
    _submitting: "subprocess.Popen[bytes] | None" = field(default=None, init=False)

    def __call__(self, stopping: Callable[[], bool] = lambda: False) -> Iterator[Turn]:
        """Yield the assignments. Raises RunError if waiting for the sweep's lock times out or `stopping` ends it."""
        folder, own = SweepFolder(self.run_dirs[0].parent), deque(self.run_dirs)
        last: Turn | None = None
        while last := self._next(folder, own, last, stopping):
            yield last
            if last[1] and paused_at(read_status(last[0])):  # the rule may have changed meanwhile
                own.appendleft(last[0])
        if self._submitting:  # the subprocess would be killed with the job
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._submitting.wait(PATIENCE_S)

    def _next(
        self, folder: SweepFolder, own: deque[Path], last: Turn | None, stopping: Callable[[], bool]
    ) -> Turn | None:
        """Record the result of the last assignment, and return the next; None if the job has nothing left to do."""
        halving = folder.halving.exists() or (last is not None and last[1])
        if halving and last:
            import_module("h5py")  # for the record; on a network file system, too slow to do under the lock
        with folder.locked(PATIENCE_S, stopping) if halving and self.resources else contextlib.nullcontext():
            if not halving or (ladder := Ladder.read(folder)) is None:
                return (own.popleft(), 0) if own else None
            made = last[0].name if last else ""
            for trial in ladder.trials.values():
                if trial.unread or trial.id == made:
                    ladder.observe(trial)
            while own and not self._waits(ladder, own[0]):
                own.popleft()
            turn, due = self._take(ladder, own)
            ladder.save()
        if self.resources and unserved(ladder, due):
            self._call_for_jobs(folder)
        return turn

    def _waits(self, ladder: Ladder, run_dir: Path) -> bool:
        """Return whether this job still has to train one of the runs it was submitted with."""
        if (trial := ladder.trials.get(run_dir.name)) is None:
            return True
        ladder.observe(trial)
        return bool(trial.until) and self.mine(run_dir)

    def _take(self, ladder: Ladder, own: deque[Path]) -> tuple[Turn | None, dict[str, int]]:
        """Take the run that goes to the highest rung, on ties the job's own; return it and all runs that are due."""
        folder, needs = ladder.folder, self.resources and needs_of(self.resources)
        while True:
            due = ladder.standing().due
            rung = due.get(own[0].name, 0) if own else 0
            higher = (ladder.trials[run] for run in due if due[run] > rung)
            trial = next((each for each in higher if not each.until and needs in {None, each.needs}), None)
            if trial is None or folder.halted.exists():
                break
            ladder.observe(trial)  # the user may have cancelled it, or trained it by hand
            if not (trial.out or trial.done):
                folder.note(Submission(time.time(), self.cluster, {self.job: [trial.id]}, {"folder": str(Path.cwd())}))
                trial.until = due[trial.id]
                return (folder.run_dir(trial.id), trial.until), due
        if rung:
            ladder.trials[own[0].name].until = rung
        return ((own.popleft(), rung) if own else None), due

    def _call_for_jobs(self, folder: SweepFolder) -> None:
        """Submit jobs for promoted runs in a subprocess. If that fails, they wait for a free job or for `retry`."""
        line = [sys.executable, "-m", "structlearn.jobs.commands.promote", str(folder.path), self.cluster]
        try:
            if self._submitting:
                self._submitting.wait(PATIENCE_S)
            self._submitting = subprocess.Popen(line, env=self.env, stdin=subprocess.DEVNULL)
        except (OSError, subprocess.TimeoutExpired) as error:
            say(f"structlearn: no jobs were made for promoted runs: {error}", sys.stderr)


def unserved(ladder: Ladder, due: Mapping[str, int]) -> list[str]:
    """Return the promoted runs that need new jobs, as far as `resources.parallel` allows.

    No job is needed while runs with the same resources are training toward the first rung: theirs will be free soon.
    """
    trials, found = [ladder.trials[run] for run in due], []
    taken = Counter(trial.needs for trial in trials if trial.until)
    soon = {trial.needs for trial in trials if 0 < trial.until <= ladder.rule.from_epochs}
    for trial in trials:
        if not trial.until and trial.needs not in soon and taken[trial.needs] < ladder.parallel[trial.needs]:
            taken[trial.needs] += 1
            found.append(trial.id)
    return [] if ladder.folder.halted.exists() else found
