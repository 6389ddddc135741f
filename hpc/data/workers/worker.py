"""The main program of a worker: it answers the requests of one rank, one at a time."""

import ctypes
import os
import platform
import selectors
import signal
import socket
import sys
import threading
import time
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from importlib import import_module
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final

from structlearn.hpc.runtime.child_processes import protect_child_processes
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.runtime.stack_activity import find_user_line, thread_stacks
from structlearn.hpc.runtime.stop_signals import STOP_SIGNALS, end_with_parent

if TYPE_CHECKING:
    from structlearn.hpc.data.workers.channel import Channel

_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_MAX: Final = -4


def serve(start: Mapping[str, Any]) -> None:
    """Answer requests until the rank closes its channels. `start` is what ``pool.py`` puts on the command line."""
    end_with_parent(start["parent"])
    # A scheduler signals all processes of a job, and the rank needs its batches until it has written a checkpoint.
    # The signals have been blocked so far. Unlike SIG_IGN, a handler is not passed on to the user's own programs.
    for number in STOP_SIGNALS:
        signal.signal(number, lambda *_: None)
        signal.siginterrupt(number, False)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
    protect_child_processes()
    sys.argv[:] = start["argv"]
    for descriptor in (start["inquiries"], *(each for pair in start["channels"] for each in pair)):
        os.set_inheritable(descriptor, False)
    threading.Thread(target=_tell_user_line, args=(start["inquiries"],), daemon=True).start()

    from structlearn.hpc.data.workers.channel import Channel  # torch takes seconds, so it comes after the above

    channels = [Channel(*descriptors) for descriptors in start["channels"]]
    server = _Server(start["heartbeat_s"])
    with suppress(ConnectionError), selectors.PollSelector() as selector:  # `select` takes no descriptor above 1,023
        for channel in channels:
            selector.register(channel.socket, selectors.EVENT_READ)
        while True:
            ready = [key.fileobj for key, _ in selector.select()]
            channel = next(each for each in channels if each.socket in ready)
            channels.remove(channel)
            channels.append(channel)  # the others come first next time
            server.answer(channel)


class _Server:
    """The jobs that a worker has set up."""

    def __init__(self, heartbeat_s: float) -> None:
        self._jobs: dict[int, Callable[..., Any]] = {}
        self._heartbeat_s, self._next_heartbeat = heartbeat_s, 0.0
        self._channel: Channel | None = None

    def answer(self, channel: "Channel") -> None:
        """Answer the request that waits in a channel, with its result or its error."""
        channel.listen()
        self._channel = channel
        request = channel.receive()
        try:
            if request["job"] not in self._jobs:
                module, _, name = request["factory"].partition(":")
                factory = attrgetter(name)(import_module(module))
                self._jobs[request["job"]] = factory(self._report_progress, **request["setup"])
                _keep_freed_memory()  # only now, since the user's function may have needed much for a moment
            channel.send({"result": self._jobs[request["job"]](*request["arguments"])})
        except Exception as error:  # noqa: BLE001 - raised in the rank
            channel.send(_describe_error(error))

    def _report_progress(self) -> None:
        assert self._channel is not None
        if (now := time.monotonic()) >= self._next_heartbeat:
            self._next_heartbeat = now + self._heartbeat_s
            try:
                self._channel.send_heartbeat()
            except ConnectionError:  # nobody wants the rest of this batch
                sys.exit()


def _keep_freed_memory() -> None:
    """Have glibc keep a batch's memory for the next one. New pages would cost 0.3 ms for an image of 224 pixels."""
    if platform.libc_ver()[0] == "glibc":
        libc = ctypes.CDLL(None)
        libc.mallopt(_M_MMAP_MAX, 0)
        libc.mallopt(_M_TRIM_THRESHOLD, 2**31 - 1)


def _describe_error(error: Exception) -> dict[str, Any]:
    """Return the answer that reports an error. Only one that other code than ours has caused has a traceback."""
    is_ours = isinstance(error, RunError)
    return {
        "error": str(error) if is_ours else f"data.workers: a worker fails with {type(error).__name__}: {error}",
        "is_config_error": isinstance(error, ConfigError),
        "traceback": "" if is_ours and error.__cause__ is None else "".join(traceback.format_exception(error)),
    }


def _tell_user_line(descriptor: int) -> None:
    """Tell the rank, whenever it asks, in which line of the user's code this process is."""
    with socket.socket(fileno=descriptor) as connection, suppress(ConnectionError):
        while connection.recv(1):
            stack = thread_stacks()[threading.main_thread().ident or 0]
            connection.sendall(f"{find_user_line([stack])}\n".encode())
