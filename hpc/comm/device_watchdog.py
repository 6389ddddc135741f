"""The deadline of collectives that the device waits for, and not the host."""

import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Any, Final

import torch

from structlearn.hpc.comm.deadlines import ConnectionLostError, rank_timeout

_POLL_S: Final = 0.1


class DeviceWatchdog:
    """A thread that ends the run if a collective of NCCL fails, or is not complete by its deadline.

    If a rank is missing, the training thread sooner or later blocks inside CUDA, where no exception reaches it.
    Aborting the group would release it, but with unfinished sums, which it might write to a checkpoint. So it stays
    blocked, and this thread reports the error.

    Args:
        on_error: reports an error and ends all ranks. Called from the thread, at most once.
    """

    def __init__(self, on_error: Callable[[Exception], object]) -> None:
        self._on_error = on_error
        self._watched: deque[tuple[Any, str, float, float]] = deque()
        self._closed = threading.Event()
        device = torch.cuda.current_device() if torch.cuda.is_initialized() else -1
        self._thread = threading.Thread(target=self._run, args=(device,), name="NCCL watchdog", daemon=True)
        self._thread.start()

    def watch(self, work: Any, label: str, deadline_s: float) -> None:
        """Expect a ``Work`` of torch.distributed to complete within ``deadline_s`` from now."""
        self._watched.append((work, label, time.monotonic(), deadline_s))

    def close(self) -> None:
        """Stop the thread."""
        self._closed.set()
        self._thread.join(10 * _POLL_S)

    def _run(self, device: int) -> None:
        torch.cuda.set_device(device)  # or each rank's thread would take memory on GPU 0; -1 does nothing
        while not self._closed.wait(_POLL_S):
            if error := self._find_error():
                self._on_error(error)
                return

    def _find_error(self) -> Exception | None:
        while self._watched:
            work, label, start, deadline_s = self._watched[0]
            try:
                if not work.is_completed():  # queries an event; also true after an error
                    waited = time.monotonic() - start
                    return rank_timeout(waited, label, deadline_s) if waited > deadline_s else None
                work.wait()  # raises that error
            except RuntimeError as error:
                return ConnectionLostError(f"in: {label}: {error}")
            self._watched.popleft()
        return None
