"""The layout of a run folder: file names, status, checkpoint listing and locks.

Only this module names the files of a run folder::

    config.yaml     the resolved configuration, frozen when the run first starts
    status.json     state, epoch, step, heartbeat; replaced atomically
    record.h5       the run's metrics
    samples.npz     which samples were trained on and held out, for runs that start from this run's weights
    inherited.npz   the same, plus scaling, columns and classes, for the weights that this run started from
    checkpoints/    checkpoints to resume from, and the run's previous configurations (RUN_ID.yaml)
    masks/          the masks of a sparse run, one file for each level
    landscapes/     results of structlearn landscape, one folder each
    logs/           one file for each rank: its last heartbeat, and its traceback if it failed
"""

import errno
import json
import os
import secrets
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO, Final, Literal

from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.loading import (
    compute_run_id,
    config_from_stored,
    config_to_yaml,
    identity_differences,
    resolve_config,
    resolve_for_resume,
)
from structlearn.hpc.config.resume_rules import config_changes, describe_changes, is_changeable, resume_objection
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.run_files import CHECKPOINTS_DIR as CHECKPOINTS_DIR  # noqa: PLC0414 - offered here, too
from structlearn.hpc.config.run_files import CONFIG_FILE as CONFIG_FILE  # noqa: PLC0414 - offered here, too
from structlearn.hpc.config.run_files import MANIFEST_FILE as MANIFEST_FILE  # noqa: PLC0414 - offered here, too
from structlearn.hpc.errors import DISK_FULL_ERRNOS, ConfigError, RunError
from structlearn.hpc.locks.fence import confirm_ownership
from structlearn.hpc.locks.flock import acquire_flock as acquire_flock  # noqa: PLC0414 - offered here, too
from structlearn.hpc.locks.lease import TAKEOVER_S, Lease, has_live_owner, watch_owner

STATUS_FILE: Final = "status.json"
RECORD_FILE: Final = "record.h5"
SAMPLES_FILE: Final = "samples.npz"
INHERITED_FILE: Final = "inherited.npz"
MASKS_DIR: Final = "masks"
LOGS_DIR: Final = "logs"
LOCK_FILE: Final = ".lock"


def write_atomically(path: Path, content: str | bytes, *, durable: bool = True) -> None:
    """Replace the content of a file in one step, as :func:`open_atomically` does."""
    with open_atomically(path, durable=durable) as file:
        file.write(content.encode() if isinstance(content, str) else content)


@contextmanager
def open_atomically(path: Path, *, durable: bool = True) -> Iterator[BinaryIO]:
    """Open a file that atomically replaces `path`: a reader sees the old content or the new, never a part of either.

    ``durable`` also waits until the content is on disk; a heartbeat does not need that.
    """
    confirm_ownership()
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(4)}.tmp")
    try:
        with temporary.open("wb") as file:
            yield file
            if durable:
                file.flush()
                os.fsync(file.fileno())
        confirm_ownership()
        temporary.replace(path)
    except BaseException as error:
        temporary.unlink(missing_ok=True)
        if isinstance(error, OSError) and error.errno in DISK_FULL_ERRNOS:
            error.filename = error.filename or str(path)  # the error of a write names no file
        raise
    if durable:
        sync_folder(path.parent)


def append_line(path: Path, line: str) -> None:
    """Append a line to a file in a single write, and sync it to disk. An unterminated last line is terminated first.

    Writers take turns, because each NFS client writes where it last saw the end of the file and could overwrite another
    client's line (open(2), O_APPEND; all versions). If a writer hangs, the line is written out of turn, not dropped.

    Raises:
        OSError: the line cannot be written completely.
    """
    confirm_ownership()
    with Lease(path) as lease:
        lease.acquire(TAKEOVER_S)
        confirm_ownership()
        _append_unlocked(path, line)


def _append_unlocked(path: Path, line: str) -> None:
    """Append a line. Reopening the file makes a network file system refresh its size."""
    descriptor = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o644)
    try:
        size = os.fstat(descriptor).st_size
        broken = size > 0 and os.pread(descriptor, 1, size - 1) != b"\n"
        content = f"{chr(10) if broken else ''}{line}\n".encode()
        if os.write(descriptor, content) < len(content):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def sync_folder(folder: Path) -> None:
    """Make renames in a folder survive a power failure."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def load_frozen_config(run_dir: Path) -> Config | None:
    """Load the configuration frozen in a run folder; None if there is none."""
    return _load_stored_config(run_dir / CONFIG_FILE)


def load_previous_config(run_dir: Path, identifier: str) -> Config | None:
    """Load the configuration that a run had under a previous ``compute_run_id``; None if there is none."""
    return _load_stored_config(run_dir / CHECKPOINTS_DIR / f"{identifier}.yaml")


def _load_stored_config(path: Path) -> Config | None:
    if not path.exists():
        return None
    try:
        return config_from_stored(yaml_io.load_yaml(path))
    except (ConfigError, OSError, UnicodeDecodeError) as error:
        raise ConfigError(
            f"{path}: the folder's configuration cannot be used ({error}); restore the file, or start in a new run_dir"
        ) from None


def resolve_run_config(values: Mapping[str, Any]) -> Config:
    """Resolve user input to the configuration of the run that it starts or resumes. Raises ConfigError."""
    config = resolve_config(values)
    run_dir = Path(config.run_dir)
    try:
        begun = load_frozen_config(run_dir) if has_results(run_dir) else None
    except OSError:  # a name that no file system takes: check_folder says so
        begun = None
    return config if begun is None else resolve_for_resume(values, begun)


def check_run_folder(config: Config) -> None:
    """Raise ConfigError if the run folder is not writable or holds a run with another configuration.

    If a run failed before it saved anything (because of a configuration mistake, say), its folder may be reused with
    another configuration.
    """
    run_dir = Path(config.run_dir)
    try:
        nearest = next(path for path in (run_dir, *run_dir.absolute().parents) if path.exists())
    except OSError as error:  # a name that no file system takes
        given = config.run_dir if len(config.run_dir) <= 60 else f"{config.run_dir[:57]}..."
        raise ConfigError(f"run_dir: got {given!r}: {error.strerror}; choose another run_dir") from None
    if not nearest.is_dir():
        raise ConfigError(f"run_dir: {nearest} is a file, but a folder is needed; choose another run_dir")
    if not os.access(nearest, os.W_OK | os.X_OK):
        raise ConfigError(f"run_dir: {nearest} cannot be written to; choose another run_dir or mend its permissions")
    before = load_frozen_config(run_dir)
    if before is not None and _has_started(run_dir):
        check_same_experiment(config)
        if (changed := config_changes(before, config)) and is_locked(run_dir):
            raise ConfigError(
                f"run_dir: a process is training in {run_dir} with other values (given: {describe_changes(changed)}); stop it "
                f"first, or wait for it"
            )


def check_same_experiment(config: Config) -> None:
    """Raise ConfigError, listing the differing keys, if the folder's frozen configuration is another experiment's."""
    run_dir = Path(config.run_dir)
    before = load_frozen_config(run_dir)
    lines = [] if before is None else identity_differences(before, config)
    if keys := [line for line in lines if not is_changeable(line.partition(":")[0])]:
        listed = "\n  ".join(keys)
        raise ConfigError(
            f"run_dir: {run_dir} holds a run of another configuration; choose another run_dir, "
            f"or give the same values:\n  {listed}"
        )


def check_can_resume(config: Config) -> None:
    """Raise ConfigError if the changed values leave no epoch of the folder's run to train."""
    run_dir = Path(config.run_dir)
    newest = max(complete_checkpoints(run_dir), default=None)
    if newest is None:
        return
    before, epochs_done = _config_of_checkpoint(newest, run_dir), int(newest.name.rpartition("-")[2])
    status = read_status(run_dir)
    ended_by = str(status.get("ended_by", "epochs")) if status.get("state") == "done" else ""
    if (
        before is not None
        and config_changes(before, config)
        and (why := resume_objection(ended_by, epochs_done, before, config))
    ):
        raise ConfigError(why)


def _config_of_checkpoint(checkpoint: Path, run_dir: Path) -> Config | None:
    """Return the configuration that the run had when it wrote a checkpoint.

    The file of a previous configuration is only looked up if it must exist: on a network file system, a rank may keep
    seeing a file as missing after rank 0 has written it.
    """
    now = load_frozen_config(run_dir)
    try:
        identifier = json.loads((checkpoint / MANIFEST_FILE).read_text(encoding="utf-8"))["manifest"]["run_id"]
    except (OSError, ValueError, KeyError, TypeError):  # a damaged checkpoint is skipped later
        return now
    return (
        now
        if now is not None and compute_run_id(now) == identifier
        else load_previous_config(run_dir, identifier) or now
    )


def _has_started(run_dir: Path) -> bool:
    """Return whether a run has started in a folder: it has a checkpoint, a record, or a training process."""
    return has_results(run_dir) or is_locked(run_dir)


def has_results(run_dir: Path) -> bool:
    """Return whether a run has saved a checkpoint or a record in a folder."""
    return is_resumable(run_dir) or (run_dir / RECORD_FILE).exists()


def is_locked(run_dir: Path, name: str = LOCK_FILE) -> bool:
    """Return whether a process has locked the folder, or the given file in it. Nothing is modified."""
    return has_live_owner(run_dir / name)


def watch_locks(run_dirs: Iterable[Path]) -> None:
    """Prepare to query the locks of many folders, so that the waits for silent owners on other machines overlap."""
    for run_dir in run_dirs:
        for name in (LOCK_FILE, CONFIG_FILE):
            watch_owner(run_dir / name)


@contextmanager
def try_lock_folder(run_dir: Path) -> Iterator[Lease | None]:
    """Lock a run folder as a training run does; yield None if another process holds the lock.

    Raises:
        OSError: the folder is not writable.
    """
    with Lease(run_dir / LOCK_FILE, os.O_NOFOLLOW) as lease:
        yield lease if lease.acquire() else None


@contextmanager
def mark_starting(run_dir: Path) -> Iterator[None]:
    """Mark the run as starting: its ranks need a second or more before one of them locks the folder.

    The mark is a lock on the configuration file, so it disappears however this process ends. It excludes nobody.
    """
    os.utime(run_dir / CONFIG_FILE)
    with Lease(run_dir / CONFIG_FILE) as lease:
        lease.acquire(1.0, force=True)
        yield


def process_state(run_dir: Path) -> Literal["", "starting", "running"]:
    """Return the state of a run's processes according to their locks; empty if there are none.

    They are starting as long as the status file is older than their lock. After that, the status file has the details.
    """
    for name in (LOCK_FILE, CONFIG_FILE):
        if is_locked(run_dir, name):
            try:
                begun = (run_dir / STATUS_FILE).stat().st_mtime >= (run_dir / name).stat().st_mtime
            except OSError:  # no status yet
                return "starting"
            return "running" if begun else "starting"
    return ""


def freeze_config(config: Config) -> Path:
    """Create the run folder, write the resolved configuration into it, and return the folder's path.

    :func:`check_run_folder` has already compared it with any existing frozen configuration; keys that may change take
    their new values. Checkpoints refer to the configuration they were written with, so that one is kept beside them.

    Raises:
        RunError: the folder cannot be written although :func:`check_run_folder` passed (a full disk, say).
    """
    run_dir = Path(config.run_dir)
    try:
        for folder in (run_dir, run_dir / CHECKPOINTS_DIR, run_dir / LOGS_DIR):
            folder.mkdir(parents=True, exist_ok=True)
        if (before := load_frozen_config(run_dir)) != config:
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


def read_status(run_dir: Path) -> dict[str, Any]:
    """Return the content of ``status.json``; empty where there is none or it cannot be read."""
    try:
        status = json.loads((run_dir / STATUS_FILE).read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return {}
    return status if isinstance(status, dict) else {}


def write_final_status(run_dir: Path, state: str, error: str, exit_code: int) -> None:
    """Add how a run ended to its last status. Any failing rank, or the launcher, may call this."""
    how = {"state": state, "error": error, "exit_code": exit_code, "heartbeat": time.time()}
    before = {key: value for key, value in read_status(run_dir).items() if key not in {"ended_by", "failed"}}
    status = {**before, **how}
    write_atomically(run_dir / STATUS_FILE, json.dumps(status, indent=1) + "\n")


def is_resumable(run_dir: Path) -> bool:
    """Return whether there is a complete checkpoint to resume from."""
    return any(complete_checkpoints(run_dir))


def complete_checkpoints(run_dir: Path) -> Iterator[Path]:
    """Return the folders of a run's complete checkpoints, which are named by their step."""
    return (path.parent for path in (run_dir / CHECKPOINTS_DIR).glob(f"step-*/{MANIFEST_FILE}"))
