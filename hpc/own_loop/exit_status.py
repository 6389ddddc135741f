"""The status with which a script exits. Python does not tell it to the handlers of `atexit`.

While an :class:`ExitWatch` is on, `sys.exit`, `exit` and `quit` raise a subclass of SystemExit, which notices when the
interpreter reads its code. So an exit that the script catches does not count.

Not seen are ``raise SystemExit(1)``, and a `sys.exit` that was looked up before, as in ``sys.exit(main())``. Rejected:
a trace function, which would see these too, but slows down every call and displaces debuggers.
"""

import builtins
import inspect
import sys
from collections.abc import Callable
from typing import Any, ClassVar, Final

_EXIT_FUNCTIONS: Final = ((sys, "exit"), (builtins, "exit"), (builtins, "quit"))


class _ScriptExit(SystemExit):
    status: ClassVar[int | None] = None

    def __getattribute__(self, name: str) -> Any:
        value = super().__getattribute__(name)
        frame = inspect.currentframe()
        if name == "code" and frame is not None and frame.f_back is None:  # the script has no frame left
            if isinstance(value, int):
                _ScriptExit.status = value % 256
            else:
                _ScriptExit.status = 0 if value is None else 1
        return value


class _WatchedExit:
    def __init__(self, original: Callable[..., object]) -> None:
        self.original = original

    def __call__(self, *args: Any, **kwargs: Any) -> None:
        try:
            self.original(*args, **kwargs)
        except SystemExit as request:
            raise _ScriptExit(*request.args) from None


class ExitWatch:
    """Wraps the exit functions from the first :meth:`start` of any watch to the last :meth:`stop`."""

    _started: ClassVar[set["ExitWatch"]] = set()

    @property
    def status(self) -> int | None:
        """The status with which the process is exiting; None if no watched function has ended the script."""
        return _ScriptExit.status

    def start(self) -> None:
        """Begin to watch."""
        if not self._started:
            for module, name in _EXIT_FUNCTIONS:
                if hasattr(module, name):
                    setattr(module, name, _WatchedExit(getattr(module, name)))
        self._started.add(self)

    def stop(self) -> None:
        """Stop watching. A function that another library has wrapped since stays as it is."""
        self._started.discard(self)
        if not self._started:
            for module, name in _EXIT_FUNCTIONS:
                function = getattr(module, name, None)
                if isinstance(function, _WatchedExit):
                    setattr(module, name, function.original)
