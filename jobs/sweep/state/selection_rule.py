"""Let the runs of a sweep follow a changed `answer` or `monitor`, without training again.

`submit` notes the file's rule in the run's `rule.json`, and whoever then sees the run at its end selects the result
again: `submit` or the run's job. `submit` writes the request before it reads the status, and a job reads the request
after the run has written its status, so one of the two sees both.

The request stays. `status.json` is written last, and names the rule that was applied under `rule`. So after a kill, or
after a run has rewritten its files, the next call applies the rule again.

Once a configured run has saved anything, a request leaves the monitor in its `config.yaml`, which its checkpoints name.

A run cannot follow, and is replaced by a new one, in these cases:

- Its training watches the monitor: early stopping, a plateau, pruning without a size, or an automatic strength.
- Its record lacks the new score or its direction, or has a shorter run's evaluations in place of its own.
- Another variant starts from its model, and the newly selected model was not kept.

A run without checkpoints keeps its verdict on whether it is better than chance. If custom code draws random numbers in
evaluation, adding or removing a monitor shifts those draws, so a new folder agrees only statistically.
"""

import json
import os
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from structlearn.arguments.selected_epoch import Rule, implied_answer
from structlearn.arguments.stored_json import from_json, to_json
from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.halving_rung import paused_epoch
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.locks.lease import Lease
from structlearn.hpc.run_folder import (
    CONFIG_FILE,
    LOCK_FILE,
    RECORD_FILE,
    RULE_FILE,
    STATUS_FILE,
    has_results,
    process_state,
    read_status,
)
from structlearn.hpc.run_warnings import replace_warning
from structlearn.hpc.runtime.console import print_notice
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.runtime.path_checks import is_existing_folder, path_exists
from structlearn.jobs.scripts.launch_file import ScriptLaunch, is_script_run
from structlearn.jobs.sweep.file.run_kind import DEFAULT_MONITOR

_LOCK_PATIENCE_S: Final = 10.0
"""Seconds to wait for the lock of a run that has ended. Its ranks may still be exiting."""
_WARNING_START: Final = "it keeps its earlier rule"
FILE_ERRORS: Final = (OSError, ValueError, LookupError, TypeError, RuntimeError, ConfigError, RunError)
"""What a damaged or unwritable folder raises. One such run must not hold up a sweep."""


def request_rule(rule: Rule, run_dir: Path) -> bool:
    """Note a rule for a run, and apply it if the run has ended or is paused at a rung. It needs the sweep's lock.

    Returns:
        False if the folder cannot be written, so that the run keeps its rule.
    """
    try:
        if is_existing_folder(run_dir) and rule != read_request(run_dir):
            write_atomically(run_dir / RULE_FILE, json.dumps(to_json(rule)) + "\n")
        if has_result(read_status(run_dir)):
            apply_requested_rule(run_dir)
        elif not process_state(run_dir):  # a queued run then keeps the right model, too
            _store_rule(run_dir, rule)
    except FILE_ERRORS as error:
        print_notice(f"{run_dir}: {_file_problem(error)}")
        return False
    return True


def apply_requested_rule(run_dir: Path) -> None:
    """Select the result of a run that has ended or paused by its requested rule, if it has one. It can be repeated.

    A run that cannot follow the rule gets a warning.
    """
    rule = read_request(run_dir)
    if rule is None or not is_due(rule, read_status(run_dir)):
        return
    try:
        with Lease(run_dir / LOCK_FILE, os.O_NOFOLLOW) as lease:
            if not lease.acquire(_LOCK_PATIENCE_S):
                return  # its job calls this function when the ranks have left
            rule, status = read_request(run_dir), read_status(run_dir)  # again: another process may have come first
            if rule is not None and is_due(rule, status):
                _apply(rule, run_dir, status)
    except FILE_ERRORS as error:
        warning = f"{_WARNING_START}: {_file_problem(error)}"
        replace_warning(run_dir, _WARNING_START, warning)
        print_notice(f"{run_dir}: {warning}")


def read_request(run_dir: Path) -> Rule | None:
    """Return the rule that was last requested for a run; None if it has never had another."""
    try:
        return from_json(Rule, json.loads((run_dir / RULE_FILE).read_bytes()))
    except OSError, ValueError, TypeError:
        return None


def has_result(status: Mapping[str, Any]) -> bool:
    """Return whether a run has ended, or is paused at a rung."""
    return status.get("state") == "done" or (status.get("state") == "stopped" and paused_epoch(status) > 0)


def is_due(rule: Rule, status: Mapping[str, Any]) -> bool:
    """Return whether a run has a result that this rule has not selected yet."""
    return has_result(status) and status.get("rule") != to_json(rule)


def describe_rule(rule: Rule) -> str:
    """Return a rule as a sweep file has it."""
    monitor = "the default monitor" if rule.monitor in {"", DEFAULT_MONITOR} else f"monitor: {rule.monitor}"
    if rule.mode:
        monitor = f"monitor: {{name: {rule.monitor}, mode: {rule.mode}}}"
    return f"answer: {rule.answer} with {monitor}" if rule.answer else monitor


def script_answer(run_dir: Path, name: str, rule: Rule | None = None) -> str:
    """Return whether a script counts with the `best` or `last` value of a name, under a new `rule` or else its own."""
    rule = rule or _read_script_rule(run_dir)
    return rule.answer if rule and rule.answer else implied_answer(name)


def find_unlogged(rule: Rule, run_dir: Path, status: Mapping[str, Any]) -> str:
    """Return why a script keeps its earlier rule, and what to do; nothing if the run can follow this one."""
    logged = status.get("logged", {})
    if not rule.monitor or rule.monitor in logged or _read_script_rule(run_dir) in {None, rule}:
        return ""
    return (
        f"the script has not logged the monitor {rule.monitor}, but {', '.join(logged) or 'nothing'}; give one that it "
        f"has logged, or let it log {rule.monitor} and train again with submit --outdated"
    )


def _read_script_rule(run_dir: Path) -> Rule | None:
    """Return the rule with which a script would start; None if the folder has no readable one."""
    try:
        return ScriptLaunch.read(run_dir).rule
    except FILE_ERRORS:
        return None


def _store_rule(run_dir: Path, rule: Rule) -> None:
    """Put a rule into the file from which the run starts."""
    if is_script_run(run_dir):
        launch = ScriptLaunch.read(run_dir)
        if launch.rule != rule:
            replace(launch, answer=rule.answer, monitor=rule.monitor, mode=rule.mode).write(run_dir)
    elif path_exists(run_dir / CONFIG_FILE):
        from structlearn.jobs.sweep.state.reselection import config_with_rule  # loads numpy

        config = yaml_io.load_yaml(run_dir / CONFIG_FILE)
        changed = config_with_rule(config, Rule(rule.answer) if has_results(run_dir) else rule)
        if changed != config:
            write_atomically(run_dir / CONFIG_FILE, yaml_io.dump_yaml(changed))


def _file_problem(error: Exception) -> str:
    return f"the file's rule could not be applied ({error}); repair the run's folder, and submit again"


def _apply(rule: Rule, run_dir: Path, status: dict[str, Any]) -> None:
    """Rewrite the files of a run whose lock the caller holds."""
    from structlearn.jobs.sweep.state import reselection  # loads h5py

    # The marker goes first. After a kill it would else claim an earlier rule, which the user may return to.
    if status.pop("rule", None) is not None:
        _write_status(run_dir, status)
    if obstacle := find_unlogged(rule, run_dir, status):
        earlier = _read_script_rule(run_dir) or rule
        replace_warning(run_dir, _WARNING_START, f"{_WARNING_START}, {describe_rule(earlier)}: {obstacle}")
        return
    record, selected, status = reselection.select_again(run_dir, status, rule)
    if not reselection.have_same_selection(selected, record):
        selected.write(run_dir / RECORD_FILE)
    _store_rule(run_dir, rule)
    replace_warning(run_dir, _WARNING_START, "")
    _write_status(run_dir, status | {"rule": to_json(rule)})


def _write_status(run_dir: Path, status: Mapping[str, Any]) -> None:
    write_atomically(run_dir / STATUS_FILE, json.dumps(status, indent=1) + "\n")
