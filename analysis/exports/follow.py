"""The process of one logger: it follows a run's record, and copies it to a tracker.

`hpc/reporting/loggers.py` starts it, and describes the messages on its standard input and output.

The tracker's copy is kept equal to the record, which grows, and which loses rows when the run is resumed.
Files on disk are written again from the first epoch, by each attempt and whenever a point has changed. W&B's server
cannot delete points, so it is only sent those that a checkpoint covers, and only those that it does not have. The steps
of a configured run are sent at once, since a checkpoint may be an hour away, and a resume repeats the same batches.
"""

import json
import os
import secrets
import shutil
import signal
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, TextIO

from structlearn.analysis import RecordError, load
from structlearn.analysis.exports.history import HistoryPoint, RunHistory, iter_histories, points_until
from structlearn.analysis.exports.run_names import link_by_name, read_variant, run_name
from structlearn.analysis.exports.tensorboard_files import EventFile
from structlearn.analysis.exports.wandb_run import ENVIRONMENT, WandbRun, project_name
from structlearn.analysis.hidden_secrets import hide_secrets

_POLL_S: Final = 1.0
_MAX_CPU_FRACTION: Final = 0.02
"""Fraction of a core that reading the record may take: a long record is read less often."""
_MAX_DELAY_S: Final = 25.0
_MAX_LATE_CPU_FRACTION: Final = 0.2
"""Where that would delay the points for longer, reading may take up to this fraction."""
_ORPHAN_TIMEOUT_S: Final = 10
_EXIT_TIMEOUT_S: Final = 120
"""Seconds after which this process ends itself if the run was killed, and if it was killed while waiting for this."""
_MAX_MESSAGE_LENGTH: Final = 400
_CONNECT_TIMEOUT_S: Final = 30.0
_ID_FILE: Final = "run_id"
"""The file with the id of the run in W&B. Our own run id would not do: it changes when a run gets more epochs."""
_SECONDS_TAG: Final = "epochs/seconds"
"""It grows each time that a script logs in the same epoch. That is no reason to write the whole run again."""


class LiveRun(ABC):
    """A tracker's copy of a run that trains."""

    def __init__(self) -> None:
        self._writer: EventFile | WandbRun | None = None
        self._written: dict[tuple[str, int], dict[str, float]] = {}

    @abstractmethod
    def update(self, run: RunHistory, saved: dict[str, int]) -> None:
        """Write what is new in a history, which a checkpoint covers up to the position `saved`."""

    def finish(self, run: RunHistory | None) -> None:
        """End the copy, with the run's results; without, if `run` is None because the attempt has crashed."""
        if self._writer is not None:
            self._writer.finish(run)

    def _write_new(self, points: Iterable[HistoryPoint], run: RunHistory) -> None:
        assert self._writer is not None
        new = []
        for point in points:
            known = self._written.setdefault((point.axis, point.at), {})
            if values := {tag: value for tag, value in point.values.items() if tag not in known}:
                known.update(values)
                new.append(point._replace(values=values))
        self._writer.add_points(new, time.time() - run.seconds, run.length_axis)


class LocalRun(LiveRun):
    """A copy in files. `create` returns an empty writer for a history, and removes the files of earlier ones."""

    def __init__(self, create: Callable[[RunHistory], EventFile | WandbRun]) -> None:
        super().__init__()
        self._create = create

    def update(self, run: RunHistory, saved: dict[str, int]) -> None:
        """Append the new points, or write all of them again if an earlier one has changed."""
        current = {(point.axis, point.at): point.values for point in run.points}
        if self._writer is None or any(
            current.get(key, {}).get(tag) != value
            for key, values in self._written.items()
            for tag, value in values.items()
            if tag != _SECONDS_TAG
        ):
            self.finish(None)
            self._writer, self._written = self._create(run), {}
        self._write_new(run.points, run)


class OnlineRun(LiveRun):
    """A copy on W&B's server, which earlier attempts may have begun."""

    def __init__(self, folder: Path, options: dict[str, Any], saved: dict[str, int]) -> None:
        super().__init__()
        self._folder = folder
        options = options | {"resume": "allow", "settings": {"init_timeout": _CONNECT_TIMEOUT_S}}
        self.wandb_run = WandbRun(folder.parent, id=_wandb_id(folder), **options)
        sent = self.wandb_run.last_positions()
        if any(sent[axis] > saved[axis] for axis in saved):  # the run starts over: continuing would mix two curves
            self.wandb_run.finish(None)
            (folder / _ID_FILE).unlink()
            self.wandb_run = WandbRun(folder.parent, id=_wandb_id(folder), **options)
        self._writer, self._sent_before = self.wandb_run, self.wandb_run.last_positions()

    def update(self, run: RunHistory, saved: dict[str, int]) -> None:
        """Send the points that the server lacks, and that need not wait for a checkpoint."""
        if not self._written:
            self.wandb_run.set_config(run.settings)
            _remove_offline_runs(self._folder)
        saved = {"step": sys.maxsize} | saved  # only a script names a step
        points = run.points if run.state == "done" else points_until(run, saved)
        self._write_new((each for each in points if each.at > self._sent_before[each.axis]), run)


def open_live_run(
    options: dict[str, Any], folder: Path, saved: dict[str, int], notify: Callable[[str], None]
) -> LiveRun:
    """Return the copy for an entry of the section `loggers`, with its files in `folder`, in the run's folder."""
    folder.mkdir(exist_ok=True)
    if options["name"] == "tensorboard":
        try:
            link_by_name(folder)
        except OSError as error:
            notify(f"cannot link the run under its name ({error}); its curves are in {folder}")
        return LocalRun(lambda run: EventFile(folder, run.name, run.settings, time.time() - run.seconds, run.variant))
    import wandb

    settings, run_dir = wandb.setup().settings, folder.parent.resolve()
    project = options["project"] or settings.project or project_name(run_dir.parent.name)
    variant, name = read_variant(run_dir), run_name(run_dir)
    if variant and not (options.get("group") or settings.run_group):
        options = options | {"group": variant}
    options = options | {"name": name, "project": project, "mode": options["mode"] or settings.mode}
    if options["mode"] not in {"offline", "dryrun", "disabled"}:
        try:
            online = OnlineRun(folder, options, saved)
        except wandb.Error as error:
            notify(f"cannot connect, and writes an offline run for wandb sync into {folder} ({error})")
            options["mode"] = "offline"
        else:
            notify(f"writes to {online.wandb_run.url}")
            return online

    def create_offline_run(run: RunHistory) -> WandbRun:
        _remove_offline_runs(folder)
        # Its own id: it has all points, which must not be added to those that an online attempt has sent.
        offline = WandbRun(folder.parent, id=f"{_wandb_id(folder)}_offline", **options)
        offline.set_config(run.settings)
        return offline

    return LocalRun(create_offline_run)


def _wandb_id(folder: Path) -> str:
    """Return the id of the run in W&B, which the first attempt draws."""
    file = folder / _ID_FILE
    if not file.exists() or not file.stat().st_size:
        file.write_text(f"structlearn_{secrets.token_hex(8)}", encoding="ascii")
    return file.read_text(encoding="ascii").strip()


def _remove_offline_runs(folder: Path) -> None:
    for earlier in list(folder.glob("offline-run-*-structlearn_*_offline*")):
        shutil.rmtree(earlier, ignore_errors=True)


class _Attempt:
    """What the run's process has said so far."""

    def __init__(self, messages: TextIO) -> None:
        self.header: dict[str, Any] = json.loads(messages.readline())
        self.saved: dict[str, int] = self.header["saved"]
        self.ended_well, self.is_over = False, threading.Event()
        threading.Thread(target=self._listen, args=(messages,), daemon=True).start()

    def _listen(self, messages: TextIO) -> None:
        for message in map(json.loads, messages):
            self.saved = message.get("saved", self.saved)
            self.ended_well = message.get("ended", False)
        signal.alarm(_EXIT_TIMEOUT_S if self.ended_well else _ORPHAN_TIMEOUT_S)
        self.is_over.set()


def _follow_record(attempt: _Attempt, live: LiveRun) -> None:
    """Update a tracker's copy until the attempt is over. An earlier attempt's record may have stale rows: skip it."""
    file, read_mtime = Path(attempt.header["record"]), attempt.header["stale_mtime_ns"]
    run, updated_for, pause_s = None, None, _POLL_S
    while True:
        # In this order: the record is then at least as new as both.
        is_last, saved = attempt.is_over.is_set(), attempt.saved
        try:
            if (mtime := file.stat().st_mtime_ns) != read_mtime or (is_last and run):
                began = time.process_time()
                run, read_mtime = next(iter_histories(hide_secrets(load(file)))), mtime
                cpu_s = time.process_time() - began
                pause_s = max(_POLL_S, min(cpu_s / _MAX_CPU_FRACTION, _MAX_DELAY_S), cpu_s / _MAX_LATE_CPU_FRACTION)
        except FileNotFoundError:
            pass  # no epoch has ended yet
        except OSError, RecordError:  # on a network file system, reading fails while the file is replaced
            if is_last:
                raise
        if run is not None and (is_last or updated_for != (read_mtime, saved)):
            live.update(run, saved)
            updated_for = read_mtime, saved
        if is_last:
            live.finish(run if attempt.ended_well else None)
            return
        attempt.is_over.wait(pause_s)


def _reserve_stdout() -> Callable[[str, str], None]:
    """Send what libraries print to the log, and return a function that writes a reply of some kind to the run."""
    replies = os.dup(1)
    os.dup2(2, 1)

    def reply(kind: str, text: str) -> None:
        line = "".join(filter(str.isprintable, " ".join(text.split())))[:_MAX_MESSAGE_LENGTH]
        with suppress(OSError):  # the run was killed
            os.write(replies, f"{json.dumps({kind: line})}\n".encode())

    return reply


def main() -> None:
    """Run the logger that the first line of standard input describes."""
    reply, attempt = _reserve_stdout(), _Attempt(open(0, encoding="ascii"))  # noqa: SIM115 - open until the exit
    os.environ.pop("WANDB_SERVICE", None)  # that of a program which has called `structlearn.train`
    os.environ.update(ENVIRONMENT)
    header = attempt.header
    try:
        folder = Path(header["folder"])
        live = open_live_run(header["options"], folder, header["saved"], lambda text: reply("notice", text))
        _follow_record(attempt, live)
    except Exception as error:
        reply("error", f"{type(error).__name__}: {error}")
        raise


if __name__ == "__main__":
    main()
