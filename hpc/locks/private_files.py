"""Permissions that keep secrets, and copies of private files, from other users."""

import os
import stat
from pathlib import Path

from structlearn.hpc.runtime.errors import ConfigError


def close_folder_to_others(run_dir: Path) -> None:
    """Let only the owner enter the folder of a run or a sweep, before a secret is written into it.

    Rejected: a mode for each file. The user's code, libraries and SLURM write there too, and may quote the secret.

    Raises:
        ConfigError: the folder is another user's, or is meant for all, as /tmp is.
    """
    mode = stat.S_IMODE(run_dir.stat().st_mode)
    if not mode & 0o077:
        return
    problem = "all users keep files there"
    if not mode & stat.S_ISVTX:
        try:
            run_dir.chmod(mode & ~0o077)
        except PermissionError as error:
            problem = str(error.strerror)
        else:
            return
    raise ConfigError(
        f"run_dir: the configuration holds a secret, but {run_dir} cannot be closed to other users ({problem}); give "
        f"a folder of your own, or let your code read the secret from the environment"
    )


def allowed_mode_of_copy(original: Path, folder: Path) -> int:
    """Return the permission bits that a copy in `folder` may have, so that only readers of the original can read it.

    A file is also protected by each folder above it. Only the owner may read the copy of a file that is gone.
    """
    try:
        path, target = original.resolve(), folder.stat()
        needs = [(path.stat(), stat.S_IROTH), *((parent.stat(), stat.S_IXOTH) for parent in path.parents)]
    except OSError:
        return 0o700
    closed = [(status, bit) for status, bit in needs if not status.st_mode & bit]
    if not closed:
        return 0o777
    group = target.st_gid if target.st_mode & stat.S_ISGID else os.getegid()
    is_open_to_group = all(status.st_gid == group and status.st_mode & (bit << 3) for status, bit in closed)
    return 0o770 if is_open_to_group else 0o700
