"""The threads in which a user's datasets, streams and collate function run, with a deadline for every wait."""

import threading
import time
import weakref
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import AbstractContextManager, nullcontext
from queue import SimpleQueue
from typing import Any, Final, TypeVar

import torch

from structlearn.hpc.data.custom.current_gpu import gpu_initializer
from structlearn.hpc.data.custom.rng import ThreadLocalRng, preserve_torch_rngs, seed_torch_rngs
from structlearn.hpc.errors import RunError
from structlearn.torch_utils.restore_state import preserve_python_rng_state

T = TypeVar("T")
_Tasks = SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None]
_EXIT_WAIT_S: Final = 5.0


class ReaderThreads:
    """Threads that run tasks in the order of their submission.

    They are daemons, unlike those of ``ThreadPoolExecutor``: a stream that hangs must not keep the process from ending.

    Args:
        name: name of the data in errors.
        count: number of threads. A single one restores the generators of Python and numpy after each task.
        deadline_s: how long a wait may last without a call of :meth:`report_progress`.

    Attributes:
        exclusive: whether the user's code needs torch's global generator, as ``torch.manual_seed`` does. Dropout draws
            from that one, so tasks must then run only while the training thread waits for them.
    """

    def __init__(self, name: str, count: int, deadline_s: float) -> None:
        self.count, self.exclusive = count, False
        self._name, self._deadline_s, self._last_progress = name, deadline_s, 0.0
        self._tasks: _Tasks = SimpleQueue()
        arguments = self._tasks, count == 1, gpu_initializer()
        threads = [
            threading.Thread(target=_work, args=arguments, name="structlearn-read", daemon=True) for _ in range(count)
        ]
        for thread in threads:
            thread.start()
        weakref.finalize(self, _stop, self._tasks, threads, threading.get_ident())

    def submit(self, task: Callable[[], T]) -> Future[T]:
        """Queue a task."""
        future: Future[T] = Future()
        self._tasks.put((future, task))
        return future

    def report_progress(self) -> None:
        """Restart the deadline. A task that reads many samples calls this as they arrive."""
        self._last_progress = time.monotonic()

    def result(self, future: Future[T]) -> T:
        """Wait for a task, and return its result or raise its error. Raises RunError at the deadline."""
        began = time.monotonic()
        while not future.done():
            left = max(began, self._last_progress) + self._deadline_s - time.monotonic()
            if left <= 0:
                raise RunError(
                    f"{self._name} gave no sample for {self._deadline_s:g} s; find out what it waits for or, if it is "
                    f"that slow, raise compute.deadline_s"
                )
            wait([future], left)
        return future.result()

    def call(self, task: Callable[[], T]) -> T:
        """Run a task and wait for it. torch's global generators are left as they are."""
        with preserve_torch_rngs():
            return self.result(self.submit(task))

    def detect_global_rng(self, task: Callable[[], object]) -> None:
        """Run a task, and set :attr:`exclusive` if it has touched torch's global generator."""
        with preserve_torch_rngs():
            torch.rand(1)  # no seed gives the state after this
            before = torch.get_rng_state()
            self.result(self.submit(task))
            self.exclusive |= not torch.equal(before, torch.get_rng_state())

    def seeded(self, seed: int) -> AbstractContextManager[Any]:
        """Seed what a task draws from Python, numpy and, inside the returned context, torch."""
        private = ThreadLocalRng(seed)
        if not self.exclusive:
            return private
        seed_torch_rngs(seed)
        return nullcontext()


def _work(tasks: _Tasks, restores: bool, initialize: Callable[[], None]) -> None:
    initialize()
    while (item := tasks.get()) is not None:
        _run(*item, preserve_python_rng_state() if restores else nullcontext())
        del item  # it refers to the owner of this thread, which could then never be collected


def _run(future: Future[T], task: Callable[[], T], context: AbstractContextManager[None]) -> None:
    if not future.set_running_or_notify_cancel():
        return
    try:
        with context:
            result = task()
    except BaseException as error:  # noqa: BLE001 - raised in the thread that waits
        future.set_exception(error)
    else:
        future.set_result(result)


def _stop(tasks: _Tasks, threads: list[threading.Thread], owner: int) -> None:
    """End the threads. The process aborts if it exits while one of them is inside torch, so they get some time."""
    for _ in threads:
        tasks.put(None)
    end = time.monotonic() + _EXIT_WAIT_S
    for thread in threads if threading.get_ident() == owner else ():
        thread.join(max(0.0, end - time.monotonic()))
