"""The deadline of collectives that the device waits for, and not the host."""

import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Final, Literal

from structlearn.hpc.comm.deadlines import ConnectionLostError, rank_timeout

WorkState = Literal["running", "complete", "failed"]

_POLL_S: Final = 0.1


class DeviceWatchdog:
    """A thread that ends the run if a collective of NCCL fails, or is not complete by its deadline.

    If a rank is missing, the training thread sooner or later blocks inside CUDA, where no exception reaches it.
    Aborting the group would release it, but with unfinished sums, which it might write to a checkpoint. So it stays
    blocked, and this thread reports the error. It makes no CUDA call, which could block it too.

    Args:
        on_error: reports an error and ends all ranks. Called from the thread, at most once.
    """

    def __init__(self, on_error: Callable[[Exception], object]) -> None:
        self._on_error = on_error
        self._watched: deque[tuple[Callable[[], WorkState], str, float, float]] = deque()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="NCCL watchdog", daemon=True)
        self._thread.start()

    def watch(self, get_state: Callable[[], WorkState], label: str, deadline_s: float) -> None:
        """Expect a collective to complete within ``deadline_s`` from now."""
        self._watched.append((get_state, label, time.monotonic(), deadline_s))

    def close(self) -> None:
        """Stop the thread."""
        self._closed.set()
        self._thread.join(10 * _POLL_S)

    def _run(self) -> None:
        while not self._closed.wait(_POLL_S):
            if error := self._find_error():
                self._on_error(error)
                return

    def _find_error(self) -> Exception | None:
        while self._watched:
            get_state, label, start, deadline_s = self._watched[0]
            state = get_state()
            if state == "failed":
                return ConnectionLostError(f"in: {label}: NCCL has failed; torch has logged the cause")
            if state == "running":
                waited = time.monotonic() - start
                return rank_timeout(waited, label, deadline_s) if waited > deadline_s else None
            self._watched.popleft()
        return None
