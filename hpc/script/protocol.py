"""How a script and its supervisor talk: through the environment, a log and a stop file. Standard library only.

1. The supervisor calls :func:`begin_attempt`, and starts the script with the variables that it returns.
2. Rank 0 of the script appends rows and events to `logs/metrics.jsonl`. The supervisor reads them with a
   :class:`ScriptLog`, and alone writes `status.json` and `record.h5`.
3. To stop the script, the supervisor calls :func:`request_stop`. A script that is not `listening` never looks at the
   stop file, and needs a signal.
4. The script saves a checkpoint and exits. :meth:`ScriptLog.stop_reason` says whether it stopped or ended, which the
   exit code alone does not: torchrun turns every code into 1, and a script may just leave its loop.

Each line of the log is a JSON object, either a row or an event::

    {"epoch": 3, "step": 120, "seconds": 8.2, "values": {"val/acc": 0.9}}   a row of an epoch; "step" is optional
    {"step": 130, "seconds": 8.9, "values": {"loss": 0.4}}                  a row of a step
    {"event": "start"}                          a new attempt; its rows replace those from the same epoch or step on
    {"event": "resume", "size": 812}            it has loaded a checkpoint; only the log's first 812 bytes hold rows
    {"event": "saved"}                          a checkpoint covers the rows so far
    {"event": "listening"}                      it asks whether to stop
    {"event": "from_zero"}                      it counts epochs from 0; rows always count from 1
    {"event": "told", "reason": "rung"}         it was told to stop
    {"event": "exit", "reason": "rung"}         it is ready to be resumed, and exits
"""

import json
import math
import os
import secrets
import shutil
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.config.halving_rung import RUNG_VARIABLE
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.run_folder import CONFIG_COPY, CONFIG_FILE, LOGS_DIR, MESSAGES_DIR, METRICS_LOG, STOP_FILE
from structlearn.hpc.runtime.errors import EXIT_STOPPED

RUN_DIR_VARIABLE: Final = "STRUCTLEARN_RUN_DIR"
ATTEMPT_VARIABLE: Final = "STRUCTLEARN_ATTEMPT"
"""A token that differs between attempts."""
ENDED_BY_SIGNAL: Final = "signal"
"""The reason for every stop but that at a rung: preemption, a time limit, a cancellation."""

Row = dict[str, Any]
_BEFORE_ALL_ROWS: Final = {"epoch": 0, "step": -1}


def begin_attempt(run_dir: Path, rung: int = 0) -> dict[str, str]:
    """Prepare a locked run folder for a start of its script; return the variables to add to its environment."""
    (run_dir / LOGS_DIR).mkdir(exist_ok=True)
    if not (run_dir / CONFIG_COPY).exists():  # many scripts write a config.yaml of their own into their folder
        write_atomically(run_dir / CONFIG_COPY, (run_dir / CONFIG_FILE).read_bytes())
    (run_dir / STOP_FILE).unlink(missing_ok=True)
    shutil.rmtree(run_dir / MESSAGES_DIR, ignore_errors=True)
    append_entries(run_dir, [{"event": "start"}], after_kill=True)
    return {RUN_DIR_VARIABLE: str(run_dir.absolute()), RUNG_VARIABLE: str(rung), ATTEMPT_VARIABLE: secrets.token_hex(4)}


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
        listening: whether the current attempt asks if it should stop.
        counts_from_zero: whether the script's first epoch is number 0.
        position: the `epoch` and the `step` of the current attempt's latest rows.
        saved_position: the same for the rows that the newest checkpoint covers; None if there is none.
    """

    def __init__(self, run_dir: Path) -> None:
        self._path, self._size = run_dir / METRICS_LOG, 0
        self._rows: list[tuple[int, int, Row]] = []
        """The offset in the file, the number of the attempt, and the row."""
        self._attempt, self._told, self._exited = 0, "", ""
        self.listening = self.counts_from_zero = False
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
                    self._size += len(line)
        except FileNotFoundError:
            pass
        return self._size > before

    def _read_line(self, line: bytes) -> None:
        try:
            entry = json.loads(line)
        except ValueError:
            return
        match entry:
            case {"values": dict()}:
                self._rows.append((self._size, self._attempt, entry))
                self.position = {axis: entry.get(axis, at) for axis, at in self.position.items()}
            case {"event": "saved"}:
                self.saved_position = self.position
            case {"event": "start"}:
                self._attempt += 1
                self._told, self._exited, self.listening = "", "", False
                self.position = self.saved_position or _BEFORE_ALL_ROWS
            case {"event": "resume", "size": int(size)}:  # the rows that stay become this attempt's own
                self._rows = [(offset, self._attempt, row) for offset, row in self._current_rows(size)]
            case {"event": "listening"}:
                self.listening = True
            case {"event": "from_zero"}:
                self.counts_from_zero = True
            case {"event": "told", "reason": str(reason)}:
                self._told = reason
            case {"event": "exit", "reason": str(reason)}:
                self._exited = reason

    def _current_rows(self, size: int) -> list[tuple[int, Row]]:
        """Return the rows in the first `size` bytes, with their offsets, without those that a later attempt redid."""
        found, current = [], None
        first = redone_from = {"epoch": math.inf, "step": math.inf}
        for offset, attempt, row in reversed(self._rows):
            if offset >= size:
                continue
            if attempt != current:
                current, redone_from, first = attempt, first, dict(first)
            axis = "epoch" if "epoch" in row else "step"
            if row[axis] < redone_from[axis]:
                found.append((offset, row))
                first[axis] = min(first[axis], row[axis])
        return found[::-1]

    def tables(self) -> tuple[list[Row], list[Row]]:
        """Return one flat row for each epoch, and one for each step, in order. Of two values the later one counts."""
        merged: dict[str, dict[int, Row]] = {"epoch": {}, "step": {}}
        for _, row in self._current_rows(self._size):
            axis = "epoch" if "epoch" in row else "step"
            flat = merged[axis].setdefault(row[axis], {})
            flat.update({key: value for key, value in row.items() if key != "values"}, **row["values"])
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
