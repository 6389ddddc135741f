"""Linux's file descriptors of processes. One becomes readable when its process ends, and never means a later process.

Python has `os.pidfd_open` only if it was built with the headers of Linux 5.3 or newer, which conda-forge's is not. So
these functions call the kernel directly. psutil would have to poll, and could then not tell which of two ranks that
end within milliseconds was the first.
"""

import ctypes
import os
from typing import Final

# These two numbers are the same on x86, Arm, POWER and RISC-V.
_SYS_PIDFD_SEND_SIGNAL: Final = 424
_SYS_PIDFD_OPEN: Final = 434


def open_pidfd(pid: int) -> int:
    """Return a descriptor of a process, which the caller closes.

    Raises:
        ProcessLookupError: if the process is gone.
        OSError: on a kernel before 5.3.
    """
    return _syscall(_SYS_PIDFD_OPEN, pid, 0)


def signal_pidfd(descriptor: int, number: int) -> None:
    """Send a signal to the process of a descriptor. Raises ProcessLookupError if it is gone."""
    _syscall(_SYS_PIDFD_SEND_SIGNAL, descriptor, number, 0, 0)


def _syscall(*arguments: int) -> int:
    result: int = ctypes.CDLL(None, use_errno=True).syscall(*map(ctypes.c_long, arguments))
    if result < 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    return result
