"""End Open MPI's mpiexec after a host was lost.

It waits for that host's daemon even when all other ranks have exited or called ``MPI_Abort``, and also after SIGTERM
(Open MPI 5.0.11). It does exit if it loses the connection to a healthy host's daemon.
"""

import os
import signal
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

_PROCESS_NAMES: Final = frozenset({"prterun", "prted"})  # mpiexec, and its daemon on another host
_OUTPUT_FLUSH_S: Final = 1.0


def kill_open_mpi_launcher() -> None:
    """Kill the process of Open MPI that started this rank, if any. Call it last: it ends all ranks."""
    with suppress(OSError):
        process = os.getppid()
        while process > 1:  # a shell may stand between the two
            name, _, fields = Path(f"/proc/{process}/stat").read_text().partition("(")[2].rpartition(")")
            if name in _PROCESS_NAMES:
                time.sleep(_OUTPUT_FLUSH_S)
                os.kill(process, signal.SIGKILL)
                return
            process = int(fields.split()[1])
