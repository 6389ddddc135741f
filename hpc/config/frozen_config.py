"""The configuration that is frozen in a run folder: write it, load it, and compare a new one with it on resume."""

import json
import os
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from structlearn.arguments.secrets import has_secrets
from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.identity import compute_run_id, identity_differences
from structlearn.hpc.config.loading import (
    config_from_stored,
    config_to_dict,
    config_to_yaml,
    resolve_config,
    resolve_for_resume,
)
from structlearn.hpc.config.moved_inputs import find_original_path, follow_moved_inputs
from structlearn.hpc.config.resume_rules import config_changes, describe_changes, is_changeable, resume_objection
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.finished_record import read_finished_record
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.locks.private_files import close_folder_to_others
from structlearn.hpc.run_folder import (
    CHECKPOINTS_DIR,
    CONFIG_FILE,
    LOGS_DIR,
    MANIFEST_FILE,
    RECORD_FILE,
    complete_checkpoints,
    has_results,
    is_locked,
    is_resumable,
    read_status,
)
from structlearn.hpc.runtime.errors import DISK_FULL_ERRNOS, ConfigError, RunError
from structlearn.hpc.runtime.path_checks import is_existing_folder, path_exists


def load_frozen_config(run_dir: Path) -> Config | None:
    """Load the configuration frozen in a run folder, or else that of its complete record; None if there is neither."""
    config = _load_stored_config(run_dir / CONFIG_FILE)
    if config is None and (finished := read_finished_record(run_dir / RECORD_FILE)) is not None:
        config = _load_stored_config(run_dir / RECORD_FILE, finished.config)
        whole = load_previous_config(run_dir, finished.status.get("run_id", ""))
        if config is not None and whole is not None and has_secrets(config_to_dict(whole)):  # the record lacks these
            return replace(whole, answer=config.answer, monitor=config.monitor)
    return config


def load_previous_config(run_dir: Path, identifier: str) -> Config | None:
    """Load the configuration that a run had under a previous ``compute_run_id``; None if there is none."""
    return _load_stored_config(run_dir / CHECKPOINTS_DIR / f"{identifier}.yaml")


def _load_stored_config(path: Path, text: str | None = None) -> Config | None:
    if not path_exists(path):
        return None
    try:
        values = yaml_io.load_yaml(path) if text is None else yaml_io.parse_yaml(text, str(path))
        if not (isinstance(values, Mapping) and "command" in values):
            return config_from_stored(values)
    except (ConfigError, OSError, UnicodeDecodeError) as error:
        raise ConfigError(
            f"{path}: the folder's configuration cannot be used ({error}); restore the file, or start in a new run_dir"
        ) from None
    raise ConfigError(
        f"{path.parent}: this is a script run, whose model and data only the script knows; give the folder of a run "
        f"that structlearn has trained. For scripts there are status, logs, retry, collect and report"
    )


def resolve_run_config(values: Mapping[str, Any]) -> Config:
    """Resolve user input to the configuration of the run that it starts or resumes. Raises ConfigError."""
    config = resolve_config(values)
    run_dir = Path(config.run_dir)
    try:
        begun = load_frozen_config(run_dir) if has_results(run_dir) else None
    except OSError:  # a name that no file system takes: check_folder says so
        begun = None
    if begun is None:
        return config
    return follow_moved_inputs(
        resolve_for_resume(values, begun), lambda path: find_original_path(path, [(run_dir, begun)])
    )


def check_run_folder(config: Config) -> None:
    """Raise ConfigError if the run folder is not writable or holds a run with another configuration.

    If a run failed before it saved anything (because of a configuration mistake, say), its folder may be reused with
    another configuration.
    """
    run_dir = Path(config.run_dir)
    try:
        nearest = next(path for path in (run_dir, *run_dir.absolute().parents) if path_exists(path))
    except OSError as error:  # a name that no file system takes
        given = config.run_dir if len(config.run_dir) <= 60 else f"{config.run_dir[:57]}..."
        raise ConfigError(f"run_dir: got {given!r}: {error.strerror}; choose another run_dir") from None
    if not is_existing_folder(nearest):
        raise ConfigError(f"run_dir: {nearest} is a file, but a folder is needed; choose another run_dir")
    if not os.access(nearest, os.W_OK | os.X_OK):
        raise ConfigError(f"run_dir: {nearest} cannot be written to; choose another run_dir or fix its permissions")
    before = load_frozen_config(run_dir)
    if before is not None and _has_started(run_dir):
        check_same_experiment(config)
        if (changed := config_changes(before, config)) and is_locked(run_dir):
            raise ConfigError(
                f"run_dir: a process is training in {run_dir} with other values "
                f"(given: {describe_changes(changed)}); stop it first, or wait for it"
            )


def check_same_experiment(config: Config) -> None:
    """Raise ConfigError, listing the differing keys, if the folder's frozen configuration is another experiment's."""
    run_dir = Path(config.run_dir)
    before = load_frozen_config(run_dir)
    lines = [] if before is None else identity_differences(before, config, skip=is_changeable)
    if lines:
        listed = "\n  ".join(lines)
        raise ConfigError(
            f"run_dir: {run_dir} holds a run of another configuration; choose another run_dir, "
            f"or give the same values:\n  {listed}"
        )


def check_no_complete_record(run_dir: Path) -> None:
    """Raise ConfigError if a training from the beginning would overwrite the record of a finished one."""
    if read_finished_record(run_dir / RECORD_FILE) is not None:
        raise ConfigError(
            f"run_dir: {run_dir} has the complete record of a run, and no checkpoint; to train again, give another "
            f"run_dir, or remove {RECORD_FILE}"
        )


def check_can_resume(config: Config) -> None:
    """Raise ConfigError if the changed values leave no epoch of the folder's run to train."""
    run_dir = Path(config.run_dir)
    newest = max(complete_checkpoints(run_dir), default=None)
    if newest is None:
        return
    *_, step, _, epoch = newest.name.split("-")
    before = config_of_checkpoint(newest, run_dir)
    status = read_status(run_dir)
    ended_by = str(status.get("ended_by", "epochs")) if status.get("state") == "done" else ""
    if (
        before is not None
        and config_changes(before, config)
        and (why := resume_objection(ended_by, int(epoch), before, config, int(step)))
    ):
        raise ConfigError(why)


def config_of_checkpoint(checkpoint: Path, run_dir: Path) -> Config | None:
    """Return the configuration that the run had when it wrote a checkpoint.

    The file of a previous configuration is only looked up if it must exist: on a network file system, a rank may keep
    seeing a file as missing after rank 0 has written it.
    """
    now = load_frozen_config(run_dir)
    identifier = read_manifest(checkpoint).get("run_id")
    if identifier is None:
        return now
    return (
        now
        if now is not None and compute_run_id(now) == identifier
        else load_previous_config(run_dir, identifier) or now
    )


def read_manifest(checkpoint: Path) -> dict[str, Any]:
    """Return a checkpoint's manifest, without verifying it; empty if it cannot be read."""
    try:
        return dict(json.loads((checkpoint / MANIFEST_FILE).read_text(encoding="utf-8"))["manifest"])
    except OSError, ValueError, KeyError, TypeError:  # a damaged checkpoint is skipped later
        return {}


def _has_started(run_dir: Path) -> bool:
    """Return whether a run has started in a folder: it has a checkpoint, a record, or a training process."""
    return has_results(run_dir) or is_locked(run_dir)


def freeze_config(config: Config) -> Path:
    """Create the run folder, write the resolved configuration into it, and return the folder's path.

    :func:`check_run_folder` has already compared it with any existing frozen configuration; keys that may change take
    their new values. Checkpoints refer to the configuration they were written with, so that one is kept beside them.

    Raises:
        ConfigError: it holds a secret, and the folder cannot be closed to other users.
        RunError: the folder cannot be written although :func:`check_run_folder` passed (a full disk, say).
    """
    run_dir = Path(config.run_dir)
    try:
        for folder in (run_dir, run_dir / CHECKPOINTS_DIR, run_dir / LOGS_DIR):
            folder.mkdir(parents=True, exist_ok=True)
        if (before := load_frozen_config(run_dir)) != config or not path_exists(run_dir / CONFIG_FILE):
            if has_secrets(config_to_dict(config)):
                close_folder_to_others(run_dir)
                # The record cannot stand in for a purged config.yaml.
                write_atomically(run_dir / CHECKPOINTS_DIR / f"{compute_run_id(config)}.yaml", config_to_yaml(config))
            if (
                before is not None
                and is_resumable(run_dir)
                and (identifier := compute_run_id(before)) != compute_run_id(config)
            ):
                write_atomically(run_dir / CHECKPOINTS_DIR / f"{identifier}.yaml", config_to_yaml(before))
            write_atomically(run_dir / CONFIG_FILE, config_to_yaml(config))
    except OSError as error:
        remedy = (
            "make room there, or choose another run_dir"
            if error.errno in DISK_FULL_ERRNOS
            else "choose another run_dir"
        )
        raise RunError(f"run_dir: {run_dir} cannot be written to ({error.strerror}); {remedy}") from error
    return run_dir
