"""Seeding of the global random generators that a user's data code draws from.

Code that produces samples draws from the global generators of Python, numpy and torch. A resumed run must draw the same
numbers again. Also, dropout uses torch's global CPU generator, so a loader thread that drew from it would change the
training. Such a thread has the generators of ``thread_rng.py``.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any, Final

import numpy as np
import torch

from structlearn.hpc.data.reading.thread_rng import seed_python_and_numpy
from structlearn.hpc.runtime.errors import ReadTimeoutError
from structlearn.torch_utils.restore_state import (
    current_device,
    get_python_rng_states,
    preserve_python_rng_state,
    preserve_rng_state,
    seed_generators,
)


@contextmanager
def seeded_global_rngs(seed: int) -> Iterator[None]:
    """Seed the global generators, and restore their states on exit. For the main thread only."""
    with preserve_rng_state(current_device()), preserve_python_rng_state():
        seed_generators(current_device(), seed)
        seed_python_and_numpy(seed)
        yield


class _Turns:
    """Lets reading threads and an optimizer's step take turns with the generators of Python and numpy."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._readers: set[int | None] = set()
        """The threads that are in a task."""
        self._steps = 0

    @contextmanager
    def reading(self, deadline_s: float) -> Iterator[None]:
        """Wait until no step has or wants the generators, and keep steps from them within the block."""
        with self._changed:
            self._changed.wait_for(lambda: not self._steps, deadline_s)  # after that, the step itself has failed
            self._readers.add(threading.get_ident())
        try:
            yield
        finally:
            self.release({threading.get_ident()})

    def release(self, threads: set[int | None]) -> None:
        """Let no step wait for these threads: their tasks have ended, or were given up."""
        with self._changed:
            self._readers -= threads
            self._changed.notify_all()

    @contextmanager
    def stepping(self, wait_s: float) -> Iterator[bool]:
        """Wait this long for the readers. Yield whether the block has the generators to itself."""
        with self._changed:
            self._steps += 1
            is_alone = self._changed.wait_for(lambda: not self._readers, wait_s)
            if not is_alone:
                self._leave()
        try:
            yield is_alone
        finally:
            if is_alone:
                with self._changed:
                    self._leave()

    def _leave(self) -> None:
        self._steps -= 1
        self._changed.notify_all()


PYTHON_RNG_TURNS: Final = _Turns()


@contextmanager
def seeded_beside_readers(seed: int, device: torch.device, deadline_s: float | None) -> Iterator[None]:
    """Seed the global generators for an optimizer's step, and restore them on exit, while threads may read data.

    Args:
        seed: the seed.
        device: the device whose generator is seeded, beside the CPU's.
        deadline_s: how long to wait for threads that run the user's data code. None: do not wait, and leave Python's
            and numpy's generators to them if they are busy.
    """
    with preserve_rng_state(device), PYTHON_RNG_TURNS.stepping(deadline_s or 0) as is_alone:
        if not is_alone and deadline_s is not None:
            raise ReadTimeoutError(
                f"the data gave no sample for {deadline_s:g} s, while the optimizer waited for numpy's generator; find "
                f"out what they wait for or, if they are that slow, raise compute.deadline_s"
            )
        seed_generators(device, seed)
        with preserve_python_rng_state() if is_alone else nullcontext():
            if is_alone:
                seed_python_and_numpy(seed)
            yield


def python_rng_position() -> Any:
    """Return a value that changes with each draw from the global generator of Python or numpy."""
    python_state, (_, key, *rest) = get_python_rng_states()
    return python_state, np.asarray(key).tobytes(), rest
