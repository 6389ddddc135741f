"""What ``--cluster debug`` shows: a line for each run that has ended, and each warning and error once.

While a run trains, this process's output goes into the run's log, as in a job. A thread reads that log and the run's
status. It passes on what the user must not miss, and on a terminal keeps a line of progress up to date.
"""

import codecs
import contextlib
import json
import os
import re
import threading
import time
from collections import deque
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from structlearn.hpc.config.halving_rung import paused_epoch
from structlearn.hpc.files.stored_results import with_stored_results
from structlearn.hpc.run_folder import LOGS_DIR, OUTPUT_LOG, read_status
from structlearn.hpc.run_warnings import read_warnings_and_notes
from structlearn.hpc.runtime.console import (
    format_clock,
    format_count,
    printable,
)
from structlearn.jobs.clusters.debug_terminal import Terminal, capture_output
from structlearn.jobs.scripts.launch_file import is_script_run
from structlearn.jobs.sweep.file.key_spelling import restore_aliases
from structlearn.jobs.sweep.file.run_kind import all_dotted_values
from structlearn.jobs.sweep.file.run_labels import label_values_on_proxy
from structlearn.jobs.sweep.state.run_states import SHORT_ID_LENGTH, RunStatus, derive_run_state
from structlearn.jobs.sweep.state.shown_scores import (
    format_run_score,
    format_score,
    judged_test_metric,
    with_selected_scores,
)
from structlearn.jobs.sweep.state.stored_file import StoredFile
from structlearn.jobs.sweep.state.sweep_folder import PlannedRun, SweepFolder

POLL_S: Final = 0.25
MAX_FOREIGN_WARNINGS: Final = 10
"""Distinct warnings of a script or a library that are shown for one run."""
_LINES_BEFORE_PROMPT: Final = 10
_NOTICE: Final = re.compile(r"structlearn: (?!starting |done$|stopped$|paused at its rung$)(.+)|note: (.+)")
"""Our own notes, warnings and errors, without what a script's supervisor says of every attempt."""
_FOREIGN_WARNING: Final = re.compile(r"[Ww]arning:|\b(WARN|WARNING|ERROR|CRITICAL)\b|^\[[WE]\d")
_FOREIGN_ERROR: Final = re.compile(r"[Ee]rror:|Exception:")
_DEBUGGER_PROMPT: Final = re.compile(r"(\(Pdb\+*\)|ipdb>) $")
_ENDINGS: Final = {"chance": "at chance", "diverged": "diverged"}


@contextlib.contextmanager
def show_run(terminal: Terminal, folder: SweepFolder, run: PlannedRun) -> Iterator[None]:
    """Send all output into a run's log while it trains, and then print the run's line."""
    run_dir = folder.run_dir(run.id)
    (run_dir / LOGS_DIR).mkdir(exist_ok=True)
    with (run_dir / LOGS_DIR / OUTPUT_LOG).open("a+b", buffering=0) as log:
        view, ended = _RunView(terminal, run, run_dir, _name_run(folder, run), log.fileno()), threading.Event()

        def follow() -> None:
            while not ended.wait(POLL_S):
                view.update()

        follower = threading.Thread(target=follow, name="output of a run", daemon=True)
        view.update()
        follower.start()
        try:
            with capture_output(run_dir, log.fileno()):
                yield
        finally:
            ended.set()
            follower.join()
            view.finish()


def _name_run(folder: SweepFolder, run: PlannedRun) -> str:
    """Return a run's id, variant and values. Those of a trial are the ones that it trains with."""
    label = run.label
    if run.is_trial:
        with contextlib.suppress(OSError, ValueError, TypeError):  # the file may not be stored
            file = StoredFile.decode(json.loads((folder.stored_files / f"{run.file}.json").read_bytes()))
            proxy = (file.values.get("sweep", {}).get("tuning") or {}).get("proxy")
            if proxy and run.values is not None:
                given = all_dotted_values(proxy)
                given = {key: value for key, value in given.items() if key.rpartition(".")[0] not in given}
                label = label_values_on_proxy(run.names[0], run.values, given, is_script=file.script)
                (label,) = restore_aliases([label], run.label)
        label += " (trial)"
    return f"{run.id[:SHORT_ID_LENGTH]}  {printable(label)}"


class _RunView:
    """Shows one launch of a run. `log` is a descriptor of its log."""

    def __init__(self, terminal: Terminal, run: PlannedRun, run_dir: Path, name: str, log: int) -> None:
        self._terminal, self._run, self._run_dir, self._name, self._log = terminal, run, run_dir, name, log
        self._began, self._offset = time.time(), os.fstat(log).st_size
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._recent_lines, self._open_line = deque[str](maxlen=_LINES_BEFORE_PROMPT), ""
        self._foreign_errors = deque[str](maxlen=MAX_FOREIGN_WARNINGS)
        self._foreign_warnings, self._is_debugged = 0, False
        self._seen_warnings = set(read_warnings_and_notes(run_dir)[0])  # those of an earlier attempt may not hold

    def update(self) -> None:
        """Show what is new, and the progress."""
        warnings, _ = read_warnings_and_notes(self._run_dir)
        self._show_warnings([warning for warning in warnings if warning not in self._seen_warnings])
        self._seen_warnings.update(warnings)
        self._follow_log()
        if self._terminal.is_live and not self._is_debugged:
            self._terminal.show_progress(self._name, self._describe_progress())

    def finish(self) -> None:
        """Show the remaining messages, and the run's line."""
        warnings, _ = read_warnings_and_notes(self._run_dir)
        self._show_warnings(warnings)
        self._follow_log()
        if not self._is_debugged:
            self._pass_on(self._open_line)
        status = read_status(self._run_dir)
        state = self._read_state()
        details = [*str(status.get("error", "")).splitlines()[1:], *state.last_lines] if state.error else []
        if details and self._terminal.is_new("\n".join(details)):
            self._terminal.warn("\n".join(f"    {printable(line)}" for line in details))
        for line in self._foreign_errors:
            self._say_once(line)
        parts = [self._describe_ending(state, is_at_rung=paused_epoch(status) > 0)]
        if not state.error:
            parts += _describe_scores(state)
        if warnings:
            parts.append(format_count(len(warnings), "warning"))
        self._terminal.write(f"{self._name}: {', '.join(parts)}\n")

    def _read_state(self) -> RunStatus:
        status = with_stored_results(self._run_dir, read_status(self._run_dir))
        state = derive_run_state(self._run, "", status, [], None, known=True, now=time.time())
        return with_selected_scores(state, self._run_dir)

    def _show_warnings(self, warnings: Sequence[str]) -> None:
        for warning in warnings:
            self._say_once(f"warning: {warning}")

    def _say_once(self, message: str) -> bool:
        is_new = self._terminal.is_new(message)
        if is_new:
            self._terminal.warn(f"structlearn: {self._run.id[:SHORT_ID_LENGTH]}: {printable(message)}")
        return is_new

    def _follow_log(self) -> None:
        while chunk := os.pread(self._log, 1 << 16, self._offset):
            self._offset += len(chunk)
            text = self._decoder.decode(chunk)
            if self._is_debugged:
                self._terminal.relay(text)
                continue
            *lines, rest = (self._open_line + text).split("\n")
            self._open_line = rest[rest.rfind("\r", 0, -1) + 1 :]  # a progress bar overwrites its line
            self._recent_lines.extend(lines)
            for line in lines:
                self._pass_on(line)
        if not self._is_debugged and _DEBUGGER_PROMPT.search(self._open_line):
            self._is_debugged = True
            self._terminal.write("\n".join([*self._recent_lines, self._open_line]))

    def _pass_on(self, line: str) -> None:
        """Show a line of the log if it is a note, a warning or an error that has not been said."""
        if notice := _NOTICE.match(line):
            self._say_once(notice[1] or notice[2])
        elif self._foreign_warnings < MAX_FOREIGN_WARNINGS and _FOREIGN_WARNING.search(line):
            self._foreign_warnings += self._say_once(line.strip())
            if self._foreign_warnings == MAX_FOREIGN_WARNINGS:
                self._say_once("further warnings are only in the run's log")
        elif _FOREIGN_ERROR.search(line):  # it waits for the end: a crash shows it among its last lines
            self._foreign_errors.append(line.strip())

    def _describe_progress(self) -> str:
        state, parts = self._read_state(), [format_clock(time.time() - self._began)]
        is_fresh = read_status(self._run_dir).get("heartbeat", 0) >= self._began
        if self._open_line.strip():  # a prompt, or a script's own progress bar
            parts.append(printable(self._open_line))
        elif is_fresh and (state.step or state.epoch):
            parts.append(_describe_position(state))
            if state.seconds_left is not None:
                parts.append(f"{format_clock(state.seconds_left)} left")
            parts += [f"{name} {format_run_score(state, name)}" for name in list(state.latest)[-1:]]
        elif not is_script_run(self._run_dir):
            parts.append("starting")
        elif self._recent_lines:
            parts.append(printable(self._recent_lines[-1]))
        return ", ".join(parts)

    def _describe_ending(self, state: RunStatus, *, is_at_rung: bool) -> str:
        duration = format_clock(time.time() - self._began)
        if is_at_rung:
            return f"paused at epoch {state.epoch} after {duration}"
        if state.kind == "done" and not state.failed:
            return f"done in {duration}"
        ending = _ENDINGS.get(state.failed) or (state.kind if state.kind in {"failed", "stopped"} else "broke off")
        return f"{ending} after {duration}"


def _describe_position(state: RunStatus) -> str:
    if state.steps:
        return f"step {state.steps[0]}/{state.steps[1]}"
    if not state.epochs:
        return f"step {state.step}" if state.step else f"epoch {state.epoch}"
    if state.epoch_steps:
        return f"epoch {state.epoch + 1}/{state.epochs}, step {state.epoch_steps[0]}/{state.epoch_steps[1]}"
    return f"epoch {state.epoch}/{state.epochs}"


def _describe_scores(state: RunStatus) -> list[str]:
    """Return the score that chooses, and of a final run the test score that belongs to it."""
    names = list(state.latest)[-1:]
    is_tested = state.kind == "done" and state.stage != "tuning"
    if is_tested and (tested := judged_test_metric(state)):
        names.append(tested)
    scores = {name: format_run_score(state, name) for name in names}
    if is_tested and not tested and state.accuracy is not None:
        scores["test_accuracy"] = format_score("test_accuracy", state.accuracy)
    return [f"{printable(name)} {score}" for name, score in scores.items()]
