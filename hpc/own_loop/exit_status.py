"""The status with which a script exits. Python does not tell it to the handlers of `atexit`.

`sys.monitoring` reports the SystemExit that leaves the script's outermost frame, so an exit that the script catches
does not count. Rejected: a trace function, which slows down every call and displaces debuggers.
"""

import inspect
import sys
import threading
from contextlib import ExitStack
from types import CodeType
from typing import ClassVar, Final

_UNRESERVED_TOOL_IDS: Final = (4, 3)


class ExitWatch:
    """Watches for an exit from the first :meth:`start` of any watch to the last :meth:`stop`."""

    status: ClassVar[int | None] = None
    """The status with which the process is exiting; None if no exit was seen."""
    _started: ClassVar[set[ExitWatch]] = set()
    _undo: ClassVar[ExitStack] = ExitStack()

    def start(self) -> None:
        """Begin to watch."""
        if not self._started:
            _monitor_unwinding(self._undo)
        self._started.add(self)

    def stop(self) -> None:
        """Stop watching."""
        self._started.discard(self)
        if not self._started:
            self._undo.close()


def _record_exit(code: object) -> None:
    if isinstance(code, int):
        ExitWatch.status = code % 256
    else:
        ExitWatch.status = 0 if code is None else 1


def _monitor_unwinding(undo: ExitStack) -> None:
    """Begin to monitor, unless other tools have taken both ids. No exit is seen then."""
    monitoring = sys.monitoring
    for tool in _UNRESERVED_TOOL_IDS:
        if monitoring.get_tool(tool) is None:
            monitoring.use_tool_id(tool, "structlearn")
            undo.callback(monitoring.free_tool_id, tool)  # this also ends its events
            monitoring.register_callback(tool, monitoring.events.PY_UNWIND, _on_unwind)
            monitoring.set_events(tool, monitoring.events.PY_UNWIND)
            return


def _on_unwind(_code: CodeType, _offset: int, error: BaseException) -> None:
    if isinstance(error, SystemExit) and threading.current_thread() is threading.main_thread():
        frame = inspect.currentframe()
        if frame is not None and frame.f_back is not None and frame.f_back.f_back is None:
            _record_exit(error.code)
