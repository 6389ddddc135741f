"""The threads that read samples, with a deadline for every wait.

Reading and decoding images releases the GIL, so threads use all cores for that. The user's Python code holds it, and so
gets about two cores at most. ``hpc/data/workers/`` has processes for that code.
"""

import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, wait
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, Final

import torch

from structlearn.hpc.data.reading.rng import PYTHON_RNG_TURNS
from structlearn.hpc.data.reading.thread_rng import ThreadLocalRng
from structlearn.hpc.runtime.errors import ConfigError, ReadTimeoutError
from structlearn.hpc.runtime.stack_activity import find_user_line, thread_stacks
from structlearn.torch_utils.restore_state import (
    current_device,
    preserve_python_rng_state,
    preserve_rng_state,
)

_Tasks = SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None]
_EXIT_WAIT_S: Final = 5.0


class ReaderThreads:
    """Threads that run tasks in the order of their submission.

    They are daemons, unlike those of ``ThreadPoolExecutor``: a stream that hangs must not keep the process from ending.

    Args:
        name: name of the data in errors.
        count: number of threads.
        deadline_s: how long a wait may last while none of its tasks ends and nothing calls :meth:`report_progress`.
        runs_user_code: whether tasks may draw from the generators of Python and numpy. A single thread then restores
            them after each task.
    """

    def __init__(self, name: str, count: int, deadline_s: float, *, runs_user_code: bool = True) -> None:
        self.count = count
        self._name, self.deadline_s, self._has_progressed = name, deadline_s, False
        self._tasks: _Tasks = SimpleQueue()
        context = partial(drawing_in_turn, deadline_s, restores=count == 1) if runs_user_code else nullcontext
        arguments = self._tasks, context, gpu_initializer()
        threads = [
            threading.Thread(target=_work, args=arguments, name="structlearn-read", daemon=True) for _ in range(count)
        ]
        for thread in threads:
            thread.start()
        self._thread_ids = {thread.ident for thread in threads}
        self._finalizer = weakref.finalize(self, _stop, self._tasks, threads, threading.get_ident())

    def close(self) -> None:
        """End the threads now. Otherwise they end with this object."""
        self._finalizer()

    def submit[T](self, task: Callable[[], T]) -> Future[T]:
        """Queue a task."""
        future: Future[T] = Future()
        self._tasks.put((future, task))
        return future

    def report_progress(self) -> None:
        """Restart the deadline. A task that reads many samples calls this as they arrive."""
        self._has_progressed = True

    def wait(self, tasks: Iterable[Future[Any]]) -> None:
        """Wait until all tasks have ended. Raises ReadTimeoutError at the deadline."""
        running = {task for task in tasks if not task.done()}
        # Intervals are counted instead of reading a clock, which runs while the job is suspended.
        interval_s, silent_s = min(1.0, self.deadline_s / 10), 0.0
        while running:
            if silent_s >= self.deadline_s:
                line = find_user_line(stack for thread, stack in thread_stacks().items() if thread in self._thread_ids)
                PYTHON_RNG_TURNS.release(self._thread_ids)
                raise ReadTimeoutError(
                    f"{self._name} gave no sample for {self.deadline_s:g} s{line}; find out what it waits for or, if "
                    f"it is that slow, raise compute.deadline_s"
                )
            self._has_progressed = False
            # Wake up once, not per task: each wake-up takes a core and the GIL from the threads.
            ended, running = wait(running, interval_s)
            silent_s = 0.0 if ended or self._has_progressed else silent_s + interval_s

    def result[T](self, future: Future[T]) -> T:
        """Wait for a task, and return its result or raise its error. Raises ReadTimeoutError at the deadline."""
        self.wait([future])
        return future.result()

    def call[T](self, task: Callable[[], T]) -> T:
        """Run a task and wait for it. torch's global generators are left as they are."""
        with preserve_rng_state(current_device()):
            seed = torch.default_generator.initial_seed()
            result = self.result(self.submit(task))
            if torch.default_generator.initial_seed() != seed:
                raise ConfigError(
                    f"{self._name} seeds the object torch.default_generator, which belongs to the training; call "
                    f"torch.manual_seed, which seeds what your data draw from"
                )
        return result

    def seeded(self, seed: int) -> AbstractContextManager[None]:
        """Seed what a task draws from Python, numpy and, inside the returned context, torch."""
        return ThreadLocalRng(seed).activate()


def gpu_initializer() -> Callable[[], None]:
    """Return a function that gives another thread this thread's GPU. A new thread is on GPU 0, that of another rank."""
    device = current_device()

    def initialize() -> None:
        if device.type == "cuda":
            torch.cuda.set_device(device)

    return initialize


@contextmanager
def drawing_in_turn(deadline_s: float, *, restores: bool) -> Iterator[None]:
    """Let a task draw from the generators of Python and numpy."""
    with PYTHON_RNG_TURNS.reading(deadline_s), preserve_python_rng_state() if restores else nullcontext():
        yield


def _work(tasks: _Tasks, context: Callable[[], AbstractContextManager[None]], initialize: Callable[[], None]) -> None:
    initialize()
    while (item := tasks.get()) is not None:
        _run(*item, context())
        del item  # it refers to the owner of this thread, which could then never be collected


def _run[T](future: Future[T], task: Callable[[], T], context: AbstractContextManager[None]) -> None:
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
    with suppress(Empty):
        while True:
            tasks.get_nowait()  # nothing waits for these any more
    for _ in threads:
        tasks.put(None)
    if threading.get_ident() == owner:
        end = time.monotonic() + _EXIT_WAIT_S
        for thread in threads:
            thread.join(max(0.0, end - time.monotonic()))
    PYTHON_RNG_TURNS.release({thread.ident for thread in threads if thread.is_alive()})
