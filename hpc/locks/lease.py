"""A file lock that holds between machines, even where the kernel's lock (flock) does not.

FILE                                 locked with flock, as far as that reaches
.FILE.owner/SCOPE-PID-RANDOM-TIME    the owner's token: an empty file, renamed every few seconds as a heartbeat

A process becomes the owner by renaming a folder that contains its token to .FILE.owner, which fails while another
token is in there. It removes another process's token immediately if the kernel knows that the owner is dead
(`flock.lock_scope`), and otherwise after it has seen the same name for TAKEOVER_S on its own clock. No name is used
twice, so either the owner's next rename fails or the removal does, and a stale listing is harmless.

This assumes that the file server makes rename, unlink and rmdir atomic, as POSIX requires, and that opening a file
shows what the last owner wrote (NFS 3 and 4 without `nocto`). Rejected: the age of a file, which needs synchronized
clocks; one name for all owners, with which a slow process could remove the next owner's file.
"""

import contextlib
import errno
import os
import re
import secrets
import shutil
import signal
import threading
import time
from pathlib import Path
from typing import Final, NamedTuple, Self

from structlearn.hpc.locks import flock

HEARTBEAT_S: Final = 2.0
"""Seconds between an owner's heartbeats."""
PRESUMED_DEAD_S: Final = 6.0
"""Seconds without a heartbeat after which a process that only queries the lock considers the owner dead."""
TAKEOVER_S: Final = 30.0
"""Seconds without a heartbeat after which another process may take over the lock."""
POLL_S: Final = 0.1
_TOKEN: Final = re.compile(r"(?P<scope>\w+)-(?P<pid>\d+)-\w+-(?P<time>\d+)")
_LOST_RACE_ERRNOS: Final = frozenset({errno.ENOENT, errno.ESTALE, errno.EEXIST, errno.ENOTEMPTY, errno.EBUSY})
"""Errors that mean that another process was faster."""
_NO_TOKEN_ERRNOS: Final = frozenset(
    {errno.ENOSPC, errno.EDQUOT, errno.ENOSYS, errno.EOPNOTSUPP, errno.EXDEV, errno.EPERM}
)
"""Errors of a full disk, which `clean` must still free, or of one that cannot rename folders. Only flock holds then."""


class Lease:
    """A lock on a file. It is acquired explicitly, and released when the context exits.

    Args:
        path: the file, which is created if it does not exist.
        flags: additional flags for opening it.

    Raises:
        OSError: the file is not writable.
    """

    def __init__(self, path: Path, flags: int = 0) -> None:
        self.descriptor = os.open(path, os.O_RDWR | os.O_CREAT | flags, 0o644)
        self._folder, self._scope = _token_folder(path), ""
        self._token: Path | None = None
        self._renewed = (0.0, 0.0)
        self._renewing, self._released = threading.Lock(), threading.Event()
        self._thread = threading.Thread(target=self._heartbeat_loop, name="lease", daemon=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._released.set()
        if self._thread.is_alive():
            self._thread.join(TAKEOVER_S)
        if self._token is not None:
            with contextlib.suppress(OSError):  # the next owner has come, or will remove it
                self._token.unlink()
                self._folder.rmdir()
        os.close(self.descriptor)

    def acquire(self, patience_s: float = 0.0, *, force: bool = False) -> bool:
        """Acquire the lock; return False if its owner is still alive after `patience_s`. May take TAKEOVER_S longer."""
        until = time.monotonic() + patience_s
        while not (taken := self.try_acquire(force=force)):
            if taken is False and time.monotonic() >= until:
                return False
            time.sleep(POLL_S)
        return True

    def try_acquire(self, *, force: bool = False, evict: bool = False) -> bool | None:
        """Try once to acquire the lock; return False if its owner is alive, and None if that is not known yet.

        Args:
            force: replace an owner that flock does not show, without waiting for its heartbeat.
            evict: also replace one that flock shows. A file server keeps the flock of a lost host for minutes.
        """
        force = force or evict
        locks = flock.try_flock(self.descriptor)
        if locks is False and not evict:
            return False
        self._scope = flock.lock_scope(self.descriptor, locks=bool(locks))
        seen = _observe_tokens(self._folder)
        if not (force or seen.silent_s >= TAKEOVER_S or _owners_are_dead(seen.names, self._scope, locks=bool(locks))):
            return False if seen.renewed else None
        try:
            for name in seen.names:
                (self._folder / name).unlink()
            self._install_token()
        except OSError as error:
            if error.errno not in _LOST_RACE_ERRNOS | _NO_TOKEN_ERRNOS:
                raise
            return error.errno in _NO_TOKEN_ERRNOS and not _observe_tokens(self._folder).names
        _start_without_signals(self._thread)
        return True

    def is_still_held(self) -> bool:
        """Return whether this process still owns the lock. If so, it keeps it for at least almost TAKEOVER_S.

        Raises:
            OSError: the file system does not respond.
        """
        with self._renewing:
            now = time.monotonic(), time.time()  # the first stands still while a machine sleeps, the second may be set
            if self._token is None or all(
                0 <= a - b < HEARTBEAT_S / 2 for a, b in zip(now, self._renewed, strict=True)
            ):
                return True
            token = self._new_token()
            try:
                _rename_nfs_safe(self._token, token, token)
            except FileNotFoundError:
                return False
            self._token, self._renewed = token, now
            return True

    def _install_token(self) -> None:
        """Install this process's token. Raises OSError if there is another one."""
        token = self._new_token()
        made = self._folder.with_name(f"{self._folder.name}.{secrets.token_hex(8)}.tmp")
        made.mkdir()
        try:
            (made / token.name).touch()
            with contextlib.suppress(OSError):  # not every file system renames onto an empty folder
                self._folder.rmdir()
            _rename_nfs_safe(made, self._folder, token)
        except BaseException:
            shutil.rmtree(made, ignore_errors=True)
            raise
        self._token = token

    def _new_token(self) -> Path:
        return self._folder / f"{self._scope}-{os.getpid()}-{secrets.token_hex(8)}-{time.time():.0f}"

    def _heartbeat_loop(self) -> None:
        while not self._released.wait(HEARTBEAT_S):
            with contextlib.suppress(OSError):  # the next heartbeat may succeed
                self.is_still_held()


def has_live_owner(path: Path) -> bool:
    """Return whether a live process holds the lock on a file. Nothing is modified.

    A token whose timestamp is recent by this machine's clock is trusted. Any other is observed for up to
    PRESUMED_DEAD_S, because its owner may be dead or have a different clock.
    """
    folder = _token_folder(path)
    try:
        with path.open("r+b", buffering=0) as file:
            locks = flock.try_flock(file.fileno())
            if locks is False:
                return True
            seen = _observe_tokens(folder)
            scope = flock.lock_scope(file.fileno(), locks=bool(locks)) if seen.names else ""
    except FileNotFoundError:
        return False
    except OSError:  # another user's file
        locks, scope, seen = None, "", _observe_tokens(folder)
    while seen.silent_s < PRESUMED_DEAD_S and not _owners_are_dead(seen.names, scope, locks=bool(locks)):
        tokens = filter(None, map(_TOKEN.fullmatch, seen.names))
        if seen.renewed or any(abs(time.time() - int(token["time"])) < PRESUMED_DEAD_S for token in tokens):
            return True
        time.sleep(POLL_S)
        seen = _observe_tokens(folder)
    return False


def watch_owner(path: Path) -> None:
    """Start observing a file's owner, so that the waits of :func:`has_live_owner` for many files overlap."""
    _observe_tokens(_token_folder(path))


class _Observation(NamedTuple):
    """The tokens in a folder, how long they have been unchanged, and whether a recent observation found others."""

    names: list[str]
    silent_s: float
    renewed: bool


_watched: Final[dict[Path, tuple[list[str], float, float]]] = {}
"""The tokens in each folder, and when this process saw them first and last."""


def _observe_tokens(folder: Path) -> _Observation:
    asked = time.monotonic()
    try:
        names = sorted(path.name for path in folder.iterdir())
    except OSError:
        names = []
    if not names or folder.is_symlink():  # files elsewhere are never removed
        return _Observation([], 0.0, renewed=False)
    now = time.monotonic()
    before, first, last = _watched.get(folder, (names, now, now))
    first = first if names == before else now
    _watched[folder] = names, first, now
    return _Observation(names, asked - first, renewed=names != before and now - last < TAKEOVER_S)


def _owners_are_dead(names: list[str], scope: str, *, locks: bool) -> bool:
    """Return whether the kernel knows that the owners of all tokens are dead. The caller has found no flock."""
    tokens = map(_TOKEN.fullmatch, names)
    return all(
        token and token["scope"] == scope and (locks or _process_has_ended(int(token["pid"]))) for token in tokens
    )


def _process_has_ended(process: int) -> bool:
    try:
        os.kill(process, 0)
        return Path(f"/proc/{process}/stat").read_bytes().rpartition(b") ")[2].startswith(b"Z")
    except OSError as error:
        return isinstance(error, ProcessLookupError)


def _start_without_signals(thread: threading.Thread) -> None:
    """Start a thread with all signals blocked: the main thread sometimes blocks them in order to handle them later."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        thread.start()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _rename_nfs_safe(old: Path, new: Path, token: Path) -> None:
    """Rename a path. NFS may report an error for a rename that succeeded (rename(2)), so check for the new token."""
    try:
        old.rename(new)
    except OSError:
        if not token.exists():
            raise


def _token_folder(path: Path) -> Path:
    return path.absolute().with_name(f".{path.name.removeprefix('.')}.owner")
