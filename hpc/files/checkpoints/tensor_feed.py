"""Hands a state to the writer thread one tensor at a time, so that it is never in memory twice."""

import threading
from collections.abc import Iterator, Mapping
from concurrent.futures import Future
from queue import SimpleQueue
from typing import Any

import numpy.typing as npt
from torch import Tensor

from structlearn.hpc.files.checkpoints.snapshot import to_array


class TensorFeed:
    """The arrays of one file. The rank's thread calls :meth:`send`, while the writer iterates over :meth:`items`.

    The rank's thread converts the tensors, in their order, because the writer may call neither torch nor MPI.
    """

    def __init__(self, tensors: Mapping[str, Tensor]) -> None:
        self._tensors = dict(tensors)
        self._names = list(tensors)
        self._arrays = SimpleQueue[npt.NDArray[Any] | None]()
        self._consumed = threading.Semaphore(0)

    def send(self, written: Future[Any], timeout_s: float) -> bool:
        """Block until the writer has used all tensors, or its job `written` has failed. Return False if it hangs."""
        written.add_done_callback(lambda _: self._consumed.release())
        for tensor in self._tensors.values():
            if written.done():
                break
            self._arrays.put(to_array(tensor))
            if not self._consumed.acquire(timeout=timeout_s):
                return False
        return True

    def close(self) -> None:
        """Release the tensors. A writer that needs more of them fails."""
        self._tensors.clear()
        self._arrays.put(None)

    def items(self) -> Iterator[tuple[str, npt.NDArray[Any]]]:
        """Yield each path with its array, which is valid until the next one is asked for."""
        for name in self._names:
            array = self._arrays.get()
            if array is None:
                raise OSError("the save was interrupted")
            yield name, array
            self._consumed.release()
