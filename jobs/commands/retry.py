"""``structlearn retry``, ``cancel`` and ``logs``: restart, stop or follow the runs of a sweep."""

import contextlib
import os
import sys
import time
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final, cast

from structlearn.hpc.config.folder import CONFIG, LOGS
from structlearn.hpc.errors import ConfigError
from structlearn.hpc.output import say
from structlearn.jobs.clusters.cluster import Name, states_of
from structlearn.jobs.commands.cancel import ASK_S, cancel_runs, halt, withdraw
from structlearn.jobs.commands.submit import MISSING, hand_over
from structlearn.jobs.sweep.attempts import RETRIED, history, mark
from structlearn.jobs.sweep.folder import Submission, SweepFolder
from structlearn.jobs.sweep.ladder import Ladder
from structlearn.jobs.sweep.output import OUTPUT
from structlearn.jobs.sweep.states import log_of, newest_jobs

FOLLOW_S: Final = 1.0
"""Seconds between two polls of a followed log."""


def retry(path: Path, cluster: Name | None, *, failed: bool) -> int:
    """Submit new jobs for the runs that are stopped, lost or new, or for those that failed.

    Args:
        path: the sweep's folder.
        cluster: where the jobs run; None: the cluster that the sweep was last submitted to.
        failed: retry only the failed runs.

    Raises:
        ConfigError: the folder contains no sweep.
        RunError: the cluster rejects the jobs.
    """
    folder = SweepFolder.existing(path.absolute())
    with folder.locked():
        states = states_of(folder)
        chosen = [state for state in states if (state.kind == "failed" if failed else state.kind in MISSING)]
        if not chosen:
            say(f"nothing to retry: no run is {'failed' if failed else 'stopped, lost or new'}", sys.stdout)
            return 0
        if lacking := [state.id for state in chosen if not (folder.run_dir(state.id) / CONFIG).exists()]:
            raise ConfigError(
                f"{path}: the folders of {len(lacking)} run(s) are gone ({', '.join(lacking[:3])}); submit the sweep's "
                f"file again, which makes them anew"
            )
        known = folder.runs()
        last = folder.submissions()[-1:]
        if not last and cluster is None:
            raise ConfigError(f"{path}: was never handed to a cluster; say which one with --cluster")
        where = cluster or cast("Name", last[0].cluster)
        for state in chosen:
            mark(folder.run_dir(state.id), RETRIED)
        runs = [state.id for state in chosen]
        if not failed:
            folder.halted.unlink(missing_ok=True)
        if ladder := Ladder.read(folder):
            runs = ladder.claim(states, runs, promote=not folder.halted.exists())
            ladder.save()
        with _as_before(last):
            jobs = hand_over(folder, [(run, known[run].resources) for run in runs], where)
    say(f"submitted {len(runs)} run(s) in {len(jobs)} job(s) to {where}", sys.stdout)
    return 0


def _as_before(last: Sequence[Submission]) -> contextlib.AbstractContextManager[None]:
    """Change to the directory that the sweep was submitted from, which its relative paths refer to."""
    folder = Path(str(last[0].origin.get("folder", ""))) if last else Path()
    return contextlib.chdir(folder) if folder.is_absolute() and folder.is_dir() else contextlib.nullcontext()


def cancel(path: Path, runs: Sequence[str]) -> int:
    """Cancel a sweep, or some of its runs. A run that is training stops at a checkpoint.

    A job that also has other runs continues with them. SLURM jobs that are training are cancelled once their ranks have
    stopped, or after `resources.signal_s` plus a minute; all other jobs are cancelled immediately.

    Under halving, the jobs of the named runs continue with other runs. If no run is named, promotions stop as well.

    Raises:
        ConfigError: the folder contains no sweep, or not these runs.
        RunError: the cluster does not respond.
    """
    folder = SweepFolder.existing(path)
    states = {state.id: state for state in states_of(folder)}
    named = dict.fromkeys(_only(states, run) for run in runs)
    if not folder.halving.exists():
        count = cancel_runs(folder, states, named or states)
    else:
        count = withdraw(folder, [states[run] for run in named]) if named else halt(folder, states)
    say(f"cancelled {count} run(s)" if count else "nothing to cancel: no run waits or is made", sys.stdout)
    return 0


def logs(path: Path, run: str, *, follow: bool) -> int:
    """Print the output of a run's ranks from all its attempts; with `follow`, keep printing until the run ends.

    Raises:
        ConfigError: the folder contains no sweep, or not this run, or the run has no output yet.
    """
    folder = SweepFolder.existing(path)
    known = folder.runs()
    run_dir = folder.run_dir(_only(known, run))
    output = run_dir / LOGS / OUTPUT
    if not output.exists() and not follow:
        _, job = newest_jobs(folder.submissions()).get(run_dir.name, ("", ""))
        output = log_of(folder, job) or output  # its job ended before the run began
    if not output.exists() and not follow:
        raise ConfigError(f"{output}: not there yet; the run has not started (structlearn status {path})")
    place, over = 0, not follow
    pause, due, noted = FOLLOW_S, 0.0, 0
    while True:
        if output.exists():
            with output.open("rb") as file:
                file.seek(place)
                while text := file.read(1 << 16):
                    os.write(1, text)
                    place += len(text)
        if over:
            return 0
        time.sleep(FOLLOW_S)
        if noted != (noted := len(history(run_dir))):  # an attempt has ended, so its job may end soon
            pause, due = FOLLOW_S, 0.0
        if time.monotonic() >= due:  # back off: squeue's manual warns against polling
            states = {state.id: state.kind for state in states_of(folder)}
            over = states.get(run_dir.name) not in {"pending", "running"}  # then read once more, for its last output
            pause, due = min(2 * pause, ASK_S), time.monotonic() + pause


def _only(known: Collection[str], run: str) -> str:
    """Return the run id that starts with `run`. Raises ConfigError unless exactly one does."""
    names = [name for name in known if name.startswith(run)]
    if len(names) == 1:
        return names[0]
    few = f"; it begins {len(names)} of them: {', '.join(names[:3])}" if names else ""
    raise ConfigError(f"{run}: no run of this sweep is called that{few}; structlearn status lists their ids")
