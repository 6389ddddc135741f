"""The kernel's locks on files (flock), and which processes see them.

A lock holds on one machine only on Lustre mounted with `localflock`, on NFS with `nolock` or `local_lock=flock|all`, on
BeeGFS without `tuneUseGlobalFileLocks`, and on most FUSE file systems. Lustre with `noflock` refuses it.
"""

import contextlib
import fcntl
import hashlib
import os
import socket
import time
from pathlib import Path
from typing import Final

_LOCAL_FILE_SYSTEMS: Final = frozenset({"ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "tmpfs", "overlay"})
"""File systems that one kernel has mounted at a time."""


def try_flock(descriptor: int, kind: int = fcntl.LOCK_EX) -> bool | None:
    """Lock an open file; return False if another process has locked it, and None on a file system without locks."""
    try:
        fcntl.flock(descriptor, kind | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError:
        return None
    return True


def acquire_flock(descriptor: int, patience_s: float = 0.0) -> bool:
    """Lock an open file; return False if another process is seen to hold the lock.

    Args:
        descriptor: the file descriptor.
        patience_s: how long to wait for another process to release the lock.
    """
    until = time.monotonic() + patience_s
    while try_flock(descriptor) is False:
        if time.monotonic() >= until:
            return False
        time.sleep(0.1)
    return True


def lock_scope(descriptor: int, *, locks: bool) -> str:
    """Return an identifier that is equal for processes that are sure to see each other's locks on an open file.

    If `locks` is false, it is equal for processes that see each other's process ids.
    """
    if locks and (word := shared_mount_scope(*_mount_info(descriptor))):
        return word
    try:
        machine = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii")
        machine += "" if locks else str(Path("/proc/self/ns/pid").readlink())
    except OSError:  # not Linux
        machine = socket.gethostname()
    return hashlib.sha256(f"{machine} {os.fstat(descriptor).st_dev} {locks}".encode()).hexdigest()[:16]


def shared_mount_scope(kind: str, options: set[str]) -> str:
    """Return an identifier for a mount whose locks are visible wherever it is mounted this way; empty if unknown.

    NFS shows `local_lock` since Linux 2.6.37 (nfs(5)); Lustre has `flock` since 1.6. An NFS server does not see its
    clients' locks as flocks, so it gets another identifier. `structlearn doctor --test-job` tests this on two nodes.
    """
    if kind in {"nfs", "nfs4"} and options & {"local_lock=none", "local_lock=posix"} and "nolock" not in options:
        return kind
    if kind == "ceph" or (kind == "lustre" and "flock" in options):
        return kind
    return "disk" if kind in _LOCAL_FILE_SYSTEMS else ""


def _mount_info(descriptor: int) -> tuple[str, set[str]]:
    """Return the type and mount options of an open file's file system; empty if unavailable (needs Linux 3.15)."""
    with contextlib.suppress(OSError, ValueError):
        about = Path(f"/proc/self/fdinfo/{descriptor}").read_text(encoding="ascii").split()
        number = about[about.index("mnt_id:") + 1]
        for line in Path("/proc/self/mountinfo").read_text(encoding="utf-8", errors="replace").splitlines():
            if line.startswith(f"{number} "):
                kind, *_, options = line.partition(" - ")[2].split()
                return kind, set(options.split(","))
    return "", set()
