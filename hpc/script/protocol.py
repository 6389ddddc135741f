"""How a script and its supervisor talk: through the environment, a log and a stop file. Standard library only.

1. The supervisor calls :func:`begin_attempt`, and starts the script with the variables that it returns.
2. Rank 0 of the script appends rows and events to `logs/metrics.jsonl`. The supervisor reads them with a
   :class:`ScriptLog`, and alone writes `status.json` and `record.h5`.
3. To stop the script, the supervisor calls :func:`request_stop`. A script that is not `listening` never looks at the
   stop file, and needs a signal.
4. The script saves a checkpoint and exits. :meth:`ScriptLog.stop_reason` says whether it stopped or ended, which the
   exit code alone does not: torchrun turns every code into 1, and a script may just leave its loop.
5. The supervisor calls :func:`end_attempt`. If it was killed, the next one does.

Each line of the log is a JSON object, either a row or an event. Its `seconds` count from the start of its attempt::

    {"epoch": 3, "step": 120, "seconds": 8.2, "values": {"val/acc": 0.9}}   a row of an epoch; "step" is optional
    {"epoch": 3, "counted": true, "seconds": 8.2, "values": {"loss": 0.5}}  the script has given no epoch
    {"step": 130, "seconds": 8.9, "values": {"loss": 0.4}}                  a row of a step
    {"event": "start", "marks_counted": true}   a new attempt
    {"event": "resume", "size": 812, "saved_at": 61.0, "seconds": 4.1}
                                                it has loaded a checkpoint, which covers the log's first 812 bytes
    {"event": "no_checkpoint"}                  it has looked for one in vain
    {"event": "saved"}                          a checkpoint covers the rows so far
    {"event": "listening"}                      it asks whether to stop
    {"event": "from_zero"}                      it counts epochs from 0; rows always count from 1
    {"event": "told", "reason": "rung"}         it was told to stop
    {"event": "exit", "reason": "rung"}         it is ready to be resumed, and exits
    {"event": "end", "saved": true, "seconds": 64.3, "epochs": 0}
                                                the attempt is over; "epochs" are those planned if the run is done

Older logs have no `counted`, `marks_counted`, `no_checkpoint` and `end`. Their clock starts at `job()`, and a `resume`
has only its `size`, because it has set that clock itself.
"""

import json
import os
import secrets
import shutil
import time
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.config.halving_rung import ENDED_BY_RUNG, RUNG_VARIABLE
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.run_folder import CONFIG_COPY, CONFIG_FILE, LOGS_DIR, MESSAGES_DIR, METRICS_LOG, STOP_FILE
from structlearn.hpc.runtime.errors import EXIT_STOPPED
from structlearn.hpc.runtime.path_checks import path_exists
from structlearn.hpc.runtime.stop_signals import ENDED_BY_SIGNAL
from structlearn.hpc.script.epoch_numbers import separate_first_test
from structlearn.hpc.script.joined_rows import JoinedRows
from structlearn.hpc.script.segments import (
    ENDED_AT_RUNG,
    ENDED_SAVED,
    ENDED_UNSAVED,
    LoggedRow,
    Resume,
    Segment,
    series_of,
)

RUN_DIR_VARIABLE: Final = "STRUCTLEARN_RUN_DIR"
ATTEMPT_VARIABLE: Final = "STRUCTLEARN_ATTEMPT"
"""A token that differs between attempts."""
STARTED_VARIABLE: Final = "STRUCTLEARN_STARTED"
"""The Unix time at which the command was started, on the clock of its node."""

Row = dict[str, Any]
_BEFORE_ALL_ROWS: Final = {"epoch": 0, "step": -1}


def begin_attempt(run_dir: Path, rung: int = 0) -> dict[str, str]:
    """Prepare a locked run folder for a start of its script; return the variables to add to its environment."""
    (run_dir / LOGS_DIR).mkdir(exist_ok=True)
    if not path_exists(run_dir / CONFIG_COPY):  # many scripts write a config.yaml of their own into their folder
        write_atomically(run_dir / CONFIG_COPY, (run_dir / CONFIG_FILE).read_bytes())
    (run_dir / STOP_FILE).unlink(missing_ok=True)
    shutil.rmtree(run_dir / MESSAGES_DIR, ignore_errors=True)
    append_entries(run_dir, [{"event": "start", "marks_counted": True}], after_kill=True)
    return {
        RUN_DIR_VARIABLE: str(run_dir.absolute()),
        RUNG_VARIABLE: str(rung),
        ATTEMPT_VARIABLE: secrets.token_hex(4),
        STARTED_VARIABLE: str(time.time()),
    }


def end_attempt(run_dir: Path, seconds: float, *, saved: bool, planned_epochs: int = 0) -> None:
    """Note that the script's processes have ended.

    Args:
        run_dir: the run's folder.
        seconds: how long they have run.
        saved: whether they have exited in good order, and so could save their work.
        planned_epochs: the run's `epochs` if it is done; else 0.
    """
    event = {"event": "end", "saved": saved, "seconds": round(seconds, 3), "epochs": planned_epochs}
    append_entries(run_dir, [event], after_kill=True)


def request_stop(run_dir: Path) -> None:
    """Ask a script to save a checkpoint and exit."""
    (run_dir / STOP_FILE).touch()


def append_entries(run_dir: Path, entries: list[Row], *, durable: bool = False, after_kill: bool = False) -> int:
    """Append rows or events to the log, and return its size in bytes.

    Args:
        run_dir: the run's folder.
        entries: one for each line.
        durable: wait until the log is on disk.
        after_kill: begin with a line break, because the last line may be incomplete.
    """
    with (run_dir / METRICS_LOG).open("ab") as file:
        start = "\n" if after_kill and file.tell() else ""
        file.write((start + "".join(f"{json.dumps(entry)}\n" for entry in entries)).encode())
        file.flush()
        if durable:
            os.fsync(file.fileno())
        return file.tell()


class ScriptLog:
    """Reads a script's log, each line once. Lines that a kill has cut short are skipped.

    Attributes:
        is_open: whether an attempt has begun, and its end is not noted.
        listening: whether the current attempt asks if it should stop.
        counts_from_zero: whether the script's first epoch is number 0.
        position: the `epoch` and the `step` of the current attempt's latest rows.
        saved_position: the same for the rows that the newest checkpoint covers; None if there is none.
    """

    def __init__(self, run_dir: Path) -> None:
        self._path, self._size = run_dir / METRICS_LOG, 0
        self._segments = [Segment(0)]
        """The segments that `_closed` does not have. The last one may still grow."""
        self._closed = JoinedRows()
        self._joined: JoinedRows | None = None
        self._told = self._exited = ""
        self.is_open = self.listening = self.counts_from_zero = False
        self.position = _BEFORE_ALL_ROWS
        self.saved_position: dict[str, int] | None = None
        self.update()

    def update(self) -> bool:
        """Read the lines that were added since the last call, and return whether there were any."""
        before = self._size
        try:
            with self._path.open("rb") as file:
                file.seek(before)
                for line in file:
                    if not line.endswith(b"\n"):
                        break
                    self._read_line(line)
                    self._size, self._joined = self._size + len(line), None
        except FileNotFoundError:
            pass
        return self._size > before

    def _read_line(self, line: bytes) -> None:
        try:
            entry = json.loads(line)
        except ValueError:
            return
        self._add_to_segments(entry)
        match entry:
            case {"values": dict()}:
                self.position = {axis: entry.get(axis, at) for axis, at in self.position.items()}
            case {"event": "saved"}:
                self.saved_position = self.position
            case {"event": "start"}:
                self._told, self._exited, self.listening, self.is_open = "", "", False, True
                self.position = self.saved_position or _BEFORE_ALL_ROWS
            case {"event": "end"}:
                self.is_open = False
            case {"event": "listening"}:
                self.listening = True
            case {"event": "from_zero"}:
                self.counts_from_zero = True
            case {"event": "told", "reason": str(reason)}:
                self._told = reason
            case {"event": "exit", "reason": str(reason)}:
                self._exited = reason

    def _add_to_segments(self, entry: Any) -> None:
        segment = self._segments[-1]
        match entry:
            case {"values": dict(values), "seconds": seconds}:
                place = entry.get("epoch"), entry.get("step"), seconds
                series = series_of("epoch" if "epoch" in entry else "step", tuple(values))
                segment.rows.append(LoggedRow(self._size, *place, values, "counted" not in entry, series))
            case {"event": "start"}:
                self._segments.append(Segment(self._size, marks_counted="marks_counted" in entry))
            case {"event": "resume", "size": int(size)}:
                resume = Resume(size, entry.get("saved_at", 0.0), entry.get("seconds", 0.0))
                self._segments.append(Segment(self._size, resume))
            case {"event": "no_checkpoint"}:
                segment.found_no_checkpoint |= not segment.rows
                segment.unsaved_from = min(segment.unsaved_from, self._size)
            case {"event": "saved"}:
                segment.has_saved = True
            case {"event": "exit", "reason": reason} if reason == ENDED_BY_RUNG and not self.listening:
                segment.ending = ENDED_AT_RUNG
            case {"event": "end", "saved": saved, "seconds": seconds, "epochs": int(epochs)}:
                segment.ending = segment.ending or (ENDED_SAVED if saved else ENDED_UNSAVED)
                segment.duration, segment.planned_epochs = seconds, epochs

    @property
    def joined(self) -> JoinedRows:
        """All attempts so far, as one run."""
        if self._joined is None:
            while len(self._segments) > 1:
                self._closed = self._closed.followed_by(self._segments.pop(0))
            self._joined = self._closed.followed_by(self._segments[0])
        return self._joined

    def tables(self) -> tuple[list[Row], list[Row]]:
        """Return one flat row for each epoch, and one for each step, in order. Of two values the later one counts."""
        merged: dict[str, dict[int, Row]] = {"epoch": {}, "step": {}}
        for row in separate_first_test(self.joined.rows):
            axis = "step" if row.epoch is None else "epoch"
            flat = merged[axis].setdefault(row.position, {axis: row.position})
            if row.step is not None:
                flat["step"] = row.step
            flat.update({"seconds": round(row.seconds, 3)}, **row.values)
        epochs, steps = ([table[position] for position in sorted(table)] for table in merged.values())
        return epochs, steps

    def stop_reason(self, exit_code: int) -> str:
        """Return why the attempt stopped early, `rung` or `signal`; empty if it is done or has failed.

        Args:
            exit_code: that of the script, or of its launcher. Call :meth:`update` first.
        """
        if self._exited:
            return self._exited
        if exit_code == EXIT_STOPPED:
            return self._told or ENDED_BY_SIGNAL
        return self._told if exit_code == 0 else ""
