"""The status with which a script exits. Python does not tell it to the handlers of `atexit`.

From Python 3.12 on, `sys.monitoring` reports the SystemExit that leaves the script's outermost frame.

In Python 3.11, `sys.exit`, `exit` and `quit` are wrapped. They raise a subclass of SystemExit, which notices when the
interpreter reads its code. That misses ``raise SystemExit(1)``, and a `sys.exit` that was looked up before, as in
``sys.exit(main())``. Rejected: a trace function, which slows down every call and displaces debuggers.

Either way, an exit that the script catches does not count.
"""

import builtins
import inspect
import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack
from types import CodeType
from typing import Any, ClassVar, Final

_EXIT_FUNCTIONS: Final = ((sys, "exit"), (builtins, "exit"), (builtins, "quit"))
_UNRESERVED_TOOL_IDS: Final = (4, 3)


class ExitWatch:
    """Watches for an exit from the first :meth:`start` of any watch to the last :meth:`stop`."""

    status: ClassVar[int | None] = None
    """The status with which the process is exiting; None if no exit was seen."""
    _started: ClassVar[set[ExitWatch]] = set()
    _undo: ClassVar[ExitStack] = ExitStack()

    def start(self) -> None:
        """Begin to watch."""
        if not self._started and not _monitor_unwinding(self._undo):
            _wrap_exit_functions(self._undo)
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


def _monitor_unwinding(undo: ExitStack) -> bool:
    """Return whether this Python has `sys.monitoring`, with room for one more tool."""
    monitoring = getattr(sys, "monitoring", None)
    if monitoring is None:
        return False
    for tool in _UNRESERVED_TOOL_IDS:
        if monitoring.get_tool(tool) is None:
            monitoring.use_tool_id(tool, "structlearn")
            undo.callback(monitoring.free_tool_id, tool)
            monitoring.register_callback(tool, monitoring.events.PY_UNWIND, _on_unwind)
            monitoring.set_events(tool, monitoring.events.PY_UNWIND)
            undo.callback(monitoring.set_events, tool, 0)
            return True
    return False


def _on_unwind(_code: CodeType, _offset: int, error: BaseException) -> None:
    if isinstance(error, SystemExit) and threading.current_thread() is threading.main_thread():
        frame = inspect.currentframe()
        if frame is not None and frame.f_back is not None and frame.f_back.f_back is None:
            _record_exit(error.code)


class _ScriptExit(SystemExit):
    def __getattribute__(self, name: str) -> Any:
        value = super().__getattribute__(name)
        frame = inspect.currentframe()
        if name == "code" and frame is not None and frame.f_back is None:  # the script has no frame left
            _record_exit(value)
        return value


class _WatchedExit:
    def __init__(self, original: Callable[..., object]) -> None:
        self.original = original

    def __call__(self, *args: Any, **kwargs: Any) -> None:
        try:
            self.original(*args, **kwargs)
        except SystemExit as request:
            raise _ScriptExit(*request.args) from None


def _wrap_exit_functions(undo: ExitStack) -> None:
    for module, name in _EXIT_FUNCTIONS:
        if hasattr(module, name):
            setattr(module, name, _WatchedExit(getattr(module, name)))
            undo.callback(_unwrap, module, name)


def _unwrap(module: object, name: str) -> None:
    function = getattr(module, name, None)
    if isinstance(function, _WatchedExit):  # one that another library has wrapped since stays as it is
        setattr(module, name, function.original)
