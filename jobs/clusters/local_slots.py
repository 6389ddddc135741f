"""Slots for this machine's CPU cores and GPUs, shared by all local jobs of a user. Each slot is held by one job.

FOLDER/lock      held by the one process that is acquiring slots or changing a queue
FOLDER/cpu-N     the slot of a CPU core
FOLDER/gpu-X     the slot of a GPU; X is its name in CUDA_VISIBLE_DEVICES

A slot is held with flock, so the kernel releases it when its holder dies for any reason or the machine restarts. A file
that names its holder would be left behind by a killed process.

A job acquires all of its slots at once, and the jobs that have waited longest go first. So no job holds part of what it
needs, and small jobs cannot starve a large one. No daemon is needed, and the limit holds across sweeps.
"""

import contextlib
import errno
import fcntl
import os
import stat
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from structlearn.hpc.machine import cores_and_mpi
from structlearn.hpc.machine.gpus import count_cuda_devices, visible_devices_variable
from structlearn.hpc.runtime.errors import RunError

FOLDER_VARIABLE: Final = "STRUCTLEARN_LOCAL"
"""Environment variable that overrides the folder of the slot files."""
LOCK_TIMEOUT_S: Final = 60.0
"""Seconds to wait for the pool's lock. No process holds it for longer than it takes to start a process."""


@dataclass(frozen=True)
class SlotCount:
    """A number of CPU slots and GPU slots."""

    cpus: int
    gpus: int


@dataclass(frozen=True)
class HeldSlots:
    """Acquired slots. They stay held while their descriptors are open in this process or in one that inherited them."""

    descriptors: tuple[int, ...]
    cpus: tuple[str, ...]
    gpus: tuple[str, ...]

    def close(self) -> None:
        """Close this process's descriptors, which releases the slots unless a child has inherited them."""
        for descriptor in self.descriptors:
            os.close(descriptor)


class SlotPool:
    """The CPU and GPU slots of one user on this machine.

    All jobs must see the same slots. So they are neither in XDG_RUNTIME_DIR, which is emptied at logout, nor in TMPDIR,
    which may differ between shells.

    Args:
        path: the folder of the slot files; None: $STRUCTLEARN_LOCAL if set, else /tmp/structlearn-UID.

    Raises:
        RunError: the folder cannot be created, belongs to another user, or is accessible to others.
    """

    def __init__(self, path: Path | None = None) -> None:
        named = os.environ.get(FOLDER_VARIABLE)
        self.path = (path or Path(named or f"/tmp/structlearn-{os.geteuid()}")).absolute()  # noqa: S108 - checked
        remedy = f"remove it, or name another folder with {FOLDER_VARIABLE}"
        try:
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            found = self.path.lstat()
        except OSError as error:
            raise RunError(f"{self.path}: cannot create this folder ({error.strerror}); {remedy}") from None
        if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.geteuid():
            raise RunError(f"{self.path}: not a folder owned by this user, so it cannot hold the slot files; {remedy}")
        if found.st_mode & 0o077:
            raise RunError(f"{self.path}: is accessible to other users (mode {found.st_mode & 0o777:o}); chmod 700 it")

    @contextlib.contextmanager
    def locked(self, patience_s: float = LOCK_TIMEOUT_S) -> Iterator[None]:
        """Hold the pool's exclusive lock. Raises RunError if another process does not release it in time."""
        until = time.monotonic() + patience_s
        while (descriptor := try_lock_file(self.path / "lock")) is None:
            if time.monotonic() > until:
                raise RunError(
                    f"{self.path / 'lock'}: held by another process for {patience_s:g} s; find it with fuser, "
                    f"and kill it if it hangs"
                )
            time.sleep(0.01)
        try:
            yield
        finally:
            os.close(descriptor)

    def acquire(self, need: SlotCount, earlier: Sequence[SlotCount] = ()) -> HeldSlots | None:
        """Acquire all slots that a job needs, or none and return None. The caller must hold the pool's lock.

        Args:
            need: the slots that the job needs; at most what the machine has.
            earlier: the requests of jobs that have waited longer.
        """
        cpus, cards = self._lock_free_slots("cpu", usable_cores()), self._lock_free_slots("gpu", visible_gpus())
        try:
            if not leaves_enough(SlotCount(len(cpus), len(cards)), need, earlier):
                return None
            chosen = list(cpus)[: need.cpus], list(cards)[: need.gpus]
            descriptors = [cpus.pop(name) for name in chosen[0]] + [cards.pop(name) for name in chosen[1]]
            return HeldSlots((*descriptors, self.pin_folder()), tuple(chosen[0]), tuple(chosen[1]))
        finally:
            for descriptor in (*cpus.values(), *cards.values()):
                os.close(descriptor)

    def pin_folder(self) -> int:
        """Return a descriptor that protects the folder from cleanup: systemd-tmpfiles skips locked folders."""
        descriptor = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY)
        fcntl.flock(descriptor, fcntl.LOCK_SH)
        return descriptor

    def _lock_free_slots(self, kind: str, names: Iterable[str]) -> dict[str, int]:
        """Lock all free slots of a kind; return their descriptors by name."""
        # A MIG instance is named like GPU-x/1.
        tried = {name: try_lock_file(self.path / f"{kind}-{name.replace('/', '_')}") for name in names}
        return {name: descriptor for name, descriptor in tried.items() if descriptor is not None}


def try_lock_file(path: Path) -> int | None:
    """Lock a file, and return the descriptor that holds the lock; None if the file is already locked."""
    return _try_flock(os.open(path, os.O_RDWR | os.O_CREAT, 0o600), fcntl.LOCK_EX)


def is_file_locked(path: Path) -> bool:
    """Return whether a live process has locked a file. This briefly locks it, so the caller needs the pool's lock."""
    try:
        descriptor = _try_flock(os.open(path, os.O_RDWR), fcntl.LOCK_SH)
    except FileNotFoundError:
        return False
    if descriptor is not None:
        os.close(descriptor)
    return descriptor is None


def _try_flock(descriptor: int, how: int) -> int | None:
    try:
        fcntl.flock(descriptor, how | fcntl.LOCK_NB)
    except OSError as error:
        os.close(descriptor)
        if error.errno in {errno.EWOULDBLOCK, errno.EACCES}:
            return None
        raise
    return descriptor


def usable_cores() -> list[str]:
    """Return the ids of the CPU cores in this process's affinity mask. Another mask gives other slots."""
    return [str(number) for number in cores_and_mpi.usable_cores()]


def visible_gpus(environ: Mapping[str, str] = os.environ) -> list[str]:
    """Return the GPUs that a process started here would see, as CUDA_VISIBLE_DEVICES (or HIP's) names them."""
    count, visible = count_cuda_devices(environ), environ.get(visible_devices_variable(environ))
    names = map(str, range(count)) if visible is None else [name.strip() for name in visible.split(",")][:count]
    return list(dict.fromkeys(names))


def leaves_enough(free: SlotCount, need: SlotCount, earlier: Sequence[SlotCount]) -> bool:
    """Return whether a job may take its slots from the free ones.

    Of each kind that it takes, it must leave enough for every job that has waited longer. So the oldest job gets its
    slots as soon as enough are free, however many small jobs follow it. A job that waits for a GPU does not block jobs
    that need none.
    """
    kinds = [
        (free.cpus, need.cpus, max((other.cpus for other in earlier), default=0)),
        (free.gpus, need.gpus, max((other.gpus for other in earlier), default=0)),
    ]
    return all(not wanted or wanted + reserved <= available for available, wanted, reserved in kinds)


def machine_capacity() -> SlotCount:
    """Return the total number of CPU and GPU slots on this machine."""
    return SlotCount(len(usable_cores()), len(visible_gpus()))
