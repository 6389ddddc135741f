"""Let the runs of a sweep follow a changed `answer`, or a script's changed `monitor`, without training again.

These keys are no part of a run's identity, so an edited file finds its runs under another rule. `submit` notes the
file's rule in the run's `rule.json`, and whoever then sees the run at its end selects the result again: `submit` or
the run's job. `submit` writes the request before it reads the status, and a job reads the request after the run has
written its status, so one of the two sees both.

The request stays. `status.json` is written last, and names the rule that was applied under `rule`. So after a kill, or
after a run has rewritten its files, the next call applies the rule again.

The `monitor` of a configured run is part of its identity, so ``monitor_change.py`` copies the run instead.
"""

import json
import os
import re
from collections import Counter
from collections.abc import Mapping
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, Final

from structlearn.arguments.selected_epoch import Rule
from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.config.halving_rung import paused_epoch
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.locks.lease import Lease
from structlearn.hpc.run_folder import (
    CONFIG_FILE,
    LOCK_FILE,
    RECORD_FILE,
    RULE_FILE,
    STATUS_FILE,
    process_state,
    read_status,
)
from structlearn.hpc.run_warnings import replace_warning
from structlearn.hpc.runtime.console import format_count, print_notice
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.jobs.scripts.launch_file import ScriptLaunch, is_script_run
from structlearn.jobs.sweep.file.defaults import keep_begun_defaults
from structlearn.jobs.sweep.file.run_kind import Run
from structlearn.jobs.sweep.file.script_runs import ScriptRun
from structlearn.jobs.sweep.file.training_runs import SweepRun

_LOCK_PATIENCE_S: Final = 10.0
"""Seconds to wait for the lock of a run that has ended. Its ranks may still be exiting."""
_WARNING_START: Final = "it keeps its earlier rule"
_ANSWER_LINE: Final = re.compile(r"^answer: (best|last)$", re.MULTILINE)
FILE_ERRORS: Final = (OSError, ValueError, LookupError, TypeError, RuntimeError, ConfigError, RunError)
"""What a damaged or unwritable folder raises. One such run must not hold up a sweep."""


def request_rule(run: Run, run_dir: Path) -> bool:
    """Note the file's rule for a run that has another, and apply it if the run has ended or is paused at a rung.

    Call it under the sweep's lock, and before `run.freeze()`, which hides the rule that a stopped run began with.

    Returns:
        Whether the result of a run that has ended has changed.
    """
    requested = _read_request(run_dir)
    rule = _changed_rule(run, run_dir, requested)
    if rule is None:
        return False
    try:
        if rule != requested:
            write_atomically(run_dir / RULE_FILE, json.dumps(asdict(rule)) + "\n")
        if not has_result(read_status(run_dir)):
            if not process_state(run_dir):  # a queued run then keeps the right model, too
                _store_rule(run_dir, rule)
            return False
    except FILE_ERRORS as error:
        print_notice(f"{run_dir}: {_file_problem(rule, error)}")
        return False
    return apply_requested_rule(run_dir)


def apply_requested_rule(run_dir: Path) -> bool:
    """Select the result of a run that has ended or paused by its requested rule, if it has one. It can be repeated.

    A run that cannot follow the rule gets a warning.

    Returns:
        Whether its result has changed.
    """
    if not _is_due(_read_request(run_dir), run_dir):
        return False
    try:
        with Lease(run_dir / LOCK_FILE, os.O_NOFOLLOW) as lease:
            if not lease.acquire(_LOCK_PATIENCE_S):
                return False  # its job calls this function when the ranks have left
            rule = _read_request(run_dir)  # again: another process may have come first
            return rule is not None and _is_due(rule, run_dir) and _apply(rule, run_dir)
    except FILE_ERRORS as error:
        warning = f"{_WARNING_START}: {_file_problem(_read_request(run_dir), error)}"
        replace_warning(run_dir, _WARNING_START, warning)
        print_notice(f"{run_dir}: {warning}")
        return False


class RuleChanges:
    """Counts the finished runs that get another rule, and those that cannot. It writes nothing."""

    def __init__(self) -> None:
        self._following, self._refusing = Counter[Rule](), dict[str, list[str]]()

    def note(self, run: Run, run_dir: Path) -> None:
        """Count a run if the file changes its rule. Call this before `request_rule`."""
        rule = _changed_rule(run, run_dir, _read_request(run_dir))
        if rule is None or not _is_due(rule, run_dir) or rule == _stored_rule(run_dir):
            return
        if obstacle := _find_obstacle(rule, read_status(run_dir)):
            self._refusing.setdefault(obstacle, []).append(run.label or run.id)
        else:
            self._following[rule] += 1

    def describe(self) -> list[str]:
        """Return a sentence for each new rule, and for each obstacle."""
        sentences = []
        for rule, count in self._following.items():
            sentences.append(f"{rule.describe()} now selects the result of {format_count(count, 'finished run')}")
        for obstacle, labels in self._refusing.items():
            count_text = format_count(len(labels), "finished run")
            sentences.append(f"the earlier rule stays for {count_text}, such as {labels[0]}: {obstacle}")
        return sentences


def _changed_rule(run: Run, run_dir: Path, requested: Rule | None) -> Rule | None:
    """Return the file's rule for a run; None if the run has never had another. It opens no HDF5 file."""
    stored = _stored_rule(run_dir)
    if isinstance(run, ScriptRun):
        rule = Rule(run.launch.answer, run.launch.monitor, run.launch.mode)
    else:
        assert isinstance(run, SweepRun)
        rule = Rule(run.config.answer)
        if stored not in {None, rule}:  # the run may have begun with other defaults than its sweep
            try:
                rule = Rule(keep_begun_defaults(run.config, run.values, run_dir).answer)
            except ConfigError:  # freezing the run reports its damaged folder
                return None
    if requested is None and stored in {None, rule}:
        return None
    return rule


def _stored_rule(run_dir: Path) -> Rule | None:
    """Return the rule with which a run would start; None if its folder does not say."""
    try:
        if is_script_run(run_dir):
            launch = ScriptLaunch.read(run_dir)
            return Rule(launch.answer, launch.monitor, launch.mode)
        # Parsing the whole file would take seconds for a large sweep.
        if (run_dir / CONFIG_FILE).exists():
            line = _ANSWER_LINE.search((run_dir / CONFIG_FILE).read_text(encoding="utf-8"))
            if line:
                return Rule(line[1])
        config = load_frozen_config(run_dir)
    except FILE_ERRORS:
        return None
    return None if config is None else Rule(config.answer)


def _store_rule(run_dir: Path, rule: Rule) -> None:
    """Put a rule into the file from which the run starts."""
    if _stored_rule(run_dir) == rule:
        return
    if is_script_run(run_dir):
        replace(ScriptLaunch.read(run_dir), **asdict(rule)).write(run_dir)
    elif (run_dir / CONFIG_FILE).exists():
        text = (run_dir / CONFIG_FILE).read_text(encoding="utf-8")
        write_atomically(run_dir / CONFIG_FILE, _with_answer(text, rule.answer))


def _with_answer(config: str, answer: str) -> str:
    """Return the text of a configuration with another answer. All else stays as its release has written it."""
    text, count = _ANSWER_LINE.subn(f"answer: {answer}", config)
    return text if count else f"{config.rstrip()}\nanswer: {answer}\n"


def _read_request(run_dir: Path) -> Rule | None:
    try:
        return Rule(**json.loads((run_dir / RULE_FILE).read_bytes()))
    except (OSError, ValueError, TypeError):
        return None


def has_result(status: Mapping[str, Any]) -> bool:
    """Return whether a run has ended, or is paused at a rung."""
    return status.get("state") == "done" or (status.get("state") == "stopped" and paused_epoch(status) > 0)


def _is_due(rule: Rule | None, run_dir: Path) -> bool:
    """Return whether a run has a result that this rule has not selected yet."""
    if rule is None:
        return False
    status = read_status(run_dir)
    return has_result(status) and status.get("rule") != asdict(rule)


def _find_obstacle(rule: Rule, status: Mapping[str, Any]) -> str:
    """Return why a run cannot follow a rule, and what to do; nothing if it can."""
    logged = status.get("logged", {})
    if not rule.monitor or rule.monitor in logged:
        return ""
    return (
        f"the script has not logged the monitor {rule.monitor}, but {', '.join(logged) or 'nothing'}; give one that it "
        f"has logged, or let it log {rule.monitor} and train again with submit --outdated"
    )


def _file_problem(rule: Rule | None, error: Exception) -> str:
    name = rule.describe() if rule else "the file's rule"
    return f"{name} could not be applied ({error}); repair the run's folder, and submit again"


def _apply(rule: Rule, run_dir: Path) -> bool:
    """Rewrite the files of a run whose lock the caller holds, and return whether its result has changed."""
    from structlearn.jobs.sweep.state import reselection  # loads h5py

    status = read_status(run_dir)
    # The marker goes first. After a kill it would else claim an earlier rule, which the user may return to.
    if status.pop("rule", None) is not None:
        _write_status(run_dir, status)
    obstacle = _find_obstacle(rule, status)
    stored = _stored_rule(run_dir)
    if obstacle and stored is not None and stored != rule:
        replace_warning(run_dir, _WARNING_START, f"{_WARNING_START}, {stored.describe()}: {obstacle}")
        return False
    record = reselection.read_record(run_dir / RECORD_FILE)
    if "logged" in record.attributes:
        selected, new_status = reselection.select_for_script(record, status, rule)
    else:
        selected, new_status = reselection.select_for_training(record, status, rule.answer, run_dir)
        selected.attributes["config"] = _with_answer(record.attributes["config"], rule.answer)
    is_rewritten = not reselection.have_same_selection(selected, record)
    if is_rewritten:
        selected.write(run_dir / RECORD_FILE)
    _store_rule(run_dir, rule)
    replace_warning(run_dir, _WARNING_START, "")
    _write_status(run_dir, new_status | {"rule": asdict(rule)})
    if "logged" in record.attributes:
        return is_rewritten or stored != rule
    return new_status != status


def _write_status(run_dir: Path, status: Mapping[str, Any]) -> None:
    write_atomically(run_dir / STATUS_FILE, json.dumps(status, indent=1) + "\n")
