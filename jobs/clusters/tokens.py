"""Tokens for the CPU cores and GPUs of this machine, which the jobs of a user share. One job holds each token.

FOLDER/lock      held by the one process that takes tokens, or changes what waits
FOLDER/cpu-N     the token of a CPU core
FOLDER/gpu-X     the token of a GPU; X as CUDA_VISIBLE_DEVICES names it

A token is held with flock: the kernel releases it when the process that holds it dies for any reason, and when the
machine restarts. A file that names its holder would be left behind by a process that is killed.

A job takes all of its tokens at once, and jobs that have waited longest come first: no job holds a part of what it
needs, and small jobs do not overtake a large one for ever. Rejected: a daemon; slots that each sweep counts for itself.
"""

import contextlib
import errno
import fcntl
import os
import stat
import sys
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from structlearn.hpc.config.devices import cuda_devices
from structlearn.hpc.config.gpus import chooser
from structlearn.hpc.errors import RunError

FOLDER: Final = "STRUCTLEARN_LOCAL"
"""The environment variable that names another folder for the tokens."""
PATIENCE_S: Final = 60.0
"""Seconds to wait for the lock: no process holds it for longer than it takes to start a process."""


@dataclass(frozen=True)
class Need:
    """Number of tokens of each kind."""

    cpus: int
    gpus: int


@dataclass(frozen=True)
class Held:
    """Tokens that this process holds, while their descriptors are open here or in a process that inherited them."""

    descriptors: tuple[int, ...]
    cpus: tuple[str, ...]
    gpus: tuple[str, ...]

    def close(self) -> None:
        """Leave the tokens to the processes that inherited them; if there are none, release them."""
        for descriptor in self.descriptors:
            os.close(descriptor)


class Tokens:
    """The tokens of one user on this machine.

    They are not in XDG_RUNTIME_DIR, which is emptied when the user logs out, and not in TMPDIR, which may be another
    folder in another shell: all jobs have to see the same tokens.

    Args:
        path: the tokens' folder; None: the one that STRUCTLEARN_LOCAL names, else /tmp/structlearn-UID.

    Raises:
        RunError: the folder cannot be made, belongs to another user, or is open to others.
    """

    def __init__(self, path: Path | None = None) -> None:
        named = os.environ.get(FOLDER)
        self.path = (path or Path(named or f"/tmp/structlearn-{os.geteuid()}")).absolute()  # noqa: S108 - checked
        remedy = f"remove it, or name another folder with {FOLDER}"
        try:
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            found = self.path.lstat()
        except OSError as error:
            raise RunError(f"{self.path}: cannot be made a folder ({error.strerror}); {remedy}") from None
        if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.geteuid():
            raise RunError(f"{self.path}: is no folder of this user, whose tokens belong there; {remedy}")
        if found.st_mode & 0o077:
            raise RunError(f"{self.path}: is open to other users (mode {found.st_mode & 0o777:o}); chmod 700 it")

    @contextlib.contextmanager
    def locked(self, patience_s: float = PATIENCE_S) -> Iterator[None]:
        """Hold the lock: one process at a time. Raises RunError if another process does not release it."""
        until = time.monotonic() + patience_s
        while (descriptor := hold(self.path / "lock")) is None:
            if time.monotonic() > until:
                raise RunError(
                    f"{self.path / 'lock'}: held by another process for {patience_s:g} s; see which with fuser, "
                    f"and end it if it hangs"
                )
            time.sleep(0.01)
        try:
            yield
        finally:
            os.close(descriptor)

    def take(self, need: Need, earlier: Sequence[Need] = ()) -> Held | None:
        """Take all tokens that a job needs, or none and return None. The caller holds the lock.

        Args:
            need: the tokens that the job needs; at most what the machine has.
            earlier: the needs of jobs that have waited for longer.
        """
        cpus, cards = self._free("cpu", cores()), self._free("gpu", gpus())
        try:
            if not leaves_enough(Need(len(cpus), len(cards)), need, earlier):
                return None
            mine = list(cpus)[: need.cpus], list(cards)[: need.gpus]
            descriptors = [cpus.pop(name) for name in mine[0]] + [cards.pop(name) for name in mine[1]]
            return Held((*descriptors, self.kept()), tuple(mine[0]), tuple(mine[1]))
        finally:
            for descriptor in (*cpus.values(), *cards.values()):
                os.close(descriptor)

    def kept(self) -> int:
        """Return a descriptor that keeps the folder: systemd-tmpfiles does not remove what is old and locked."""
        descriptor = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY)
        fcntl.flock(descriptor, fcntl.LOCK_SH)
        return descriptor

    def _free(self, kind: str, names: Iterable[str]) -> dict[str, int]:
        """Hold all tokens of a kind that no other process holds; return the descriptor of each."""
        tried = {
            name: hold(self.path / f"{kind}-{name.replace('/', '_')}") for name in names
        }  # a part of a GPU: GPU-x/1
        return {name: descriptor for name, descriptor in tried.items() if descriptor is not None}


def hold(path: Path) -> int | None:
    """Lock a file; return its descriptor, which keeps the lock while it is open. None if the file is locked already."""
    return _lock(os.open(path, os.O_RDWR | os.O_CREAT, 0o600), fcntl.LOCK_EX)


def held(path: Path) -> bool:
    """Return whether a living process holds this file. The caller has the lock: this check briefly locks the file."""
    try:
        descriptor = _lock(os.open(path, os.O_RDWR), fcntl.LOCK_SH)
    except FileNotFoundError:
        return False
    if descriptor is not None:
        os.close(descriptor)
    return descriptor is None


def _lock(descriptor: int, how: int) -> int | None:
    try:
        fcntl.flock(descriptor, how | fcntl.LOCK_NB)
    except OSError as error:
        os.close(descriptor)
        if error.errno in {errno.EWOULDBLOCK, errno.EACCES}:
            return None
        raise
    return descriptor


def cores() -> list[str]:
    """Return the CPU cores that this process may use, by number. A process with another mask uses other tokens."""
    numbers = sorted(os.sched_getaffinity(0)) if sys.platform == "linux" else range(os.cpu_count() or 1)
    return [str(number) for number in numbers]


def gpus(environ: Mapping[str, str] = os.environ) -> list[str]:
    """Return the GPUs that a process started here would see, as CUDA_VISIBLE_DEVICES (or HIP's) names them."""
    count, visible = cuda_devices(environ), environ.get(chooser(environ))
    names = map(str, range(count)) if visible is None else [name.strip() for name in visible.split(",")][:count]
    return list(dict.fromkeys(names))


def leaves_enough(free: Need, need: Need, earlier: Sequence[Need]) -> bool:
    """Return whether a job may take what it needs of the free tokens.

    Of each kind that it takes, it must leave enough for any job that has waited for longer. So the job that has waited
    longest gets its tokens as soon as enough are free, however many small jobs come after it. A job that waits for a
    GPU does not stop those that need none.
    """
    kinds = [
        (free.cpus, need.cpus, max((other.cpus for other in earlier), default=0)),
        (free.gpus, need.gpus, max((other.gpus for other in earlier), default=0)),
    ]
    return all(not mine or mine + theirs <= have for have, mine, theirs in kinds)


def machine() -> Need:
    """Return the number of tokens of each kind on this machine."""
    return Need(len(cores()), len(gpus()))
