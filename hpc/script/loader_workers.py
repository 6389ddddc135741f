"""Keep the workers of DataLoaders alive when SIGTERM reaches every process of a job, as at a preemption.

A worker would die of it, and torch would then raise an error in the script, before that has saved. torch installs its
handler in each worker, so only a `worker_init_fn` can replace it. The script then ends its workers with SIGKILL.

Under `forkserver`, Python's default start method, the workers' parent must survive too: see `protected_forkserver.py`.
"""

import atexit
import multiprocessing.util
import signal
import sys
import threading
import time
import weakref
from collections.abc import Callable
from functools import cache, partial, wraps
from types import FrameType
from typing import Any, Final

from structlearn.hpc.script.protected_forkserver import protect_helper_processes

_SIGNAL_SPREAD_S: Final = 1.0
"""Seconds by which a scheduler's signal may reach a worker before it reaches the script."""


def protect_loader_workers(is_stopping: Callable[[], bool]) -> None:
    """Let new workers survive SIGTERM, and let the script outlive the others. It may be called after every step."""
    protect_helper_processes()
    data = sys.modules.get("torch.utils.data")
    if data is None or threading.current_thread() is not threading.main_thread():
        return
    _wrap_iteration(data.DataLoader)
    handler = signal.getsignal(signal.SIGCHLD)
    if callable(handler) and getattr(handler, "__module__", "").startswith("torch."):
        signal.signal(signal.SIGCHLD, partial(_on_child_exit, handler, is_stopping))


@cache
def _wrap_iteration(loader_class: Any) -> None:
    iterate = loader_class.__iter__

    @wraps(iterate)
    def iterate_protected(loader: Any) -> Any:
        if not loader.num_workers:
            return iterate(loader)
        own_init, earlier = loader.worker_init_fn, set(multiprocessing.active_children())
        loader.worker_init_fn = partial(_init_worker, own_init)
        try:
            return iterate(loader)
        finally:
            loader.worker_init_fn = own_init
            for worker in set(multiprocessing.active_children()) - earlier:
                if worker.daemon:
                    # For one that hangs at an epoch's end. A reference cycle would keep its pipes open.
                    vars(worker)["terminate"] = partial(type(worker).kill, weakref.proxy(worker))
            _kill_workers_at_exit(multiprocessing.current_process().pid)

    loader_class.__iter__ = iterate_protected


def _init_worker(own_init: Callable[[int], object] | None, worker_id: int) -> None:
    signal.signal(signal.SIGTERM, lambda *_: None)  # programs that the worker starts would inherit SIG_IGN
    if own_init is not None:
        own_init(worker_id)


@cache
def _kill_workers_at_exit(_pid: int | None) -> None:
    """Come before torch and multiprocessing, which would send SIGTERM and wait forever. Once in each process."""
    atexit.register(_kill_workers)
    multiprocessing.util.Finalize(None, _kill_workers, exitpriority=0)  # its own processes skip atexit


def _kill_workers() -> None:
    for worker in multiprocessing.active_children():
        if "terminate" in vars(worker):
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # torch's handler would report the kill
            worker.kill()


def _on_child_exit(handler: Any, is_stopping: Callable[[], bool], number: int, frame: FrameType | None) -> None:
    try:
        handler(number, frame)
    except RuntimeError:
        if not is_stopping():
            time.sleep(_SIGNAL_SPREAD_S)
        if not is_stopping():
            raise
