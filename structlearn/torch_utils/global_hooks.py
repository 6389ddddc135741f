"""Process-wide hooks of torch that are registered only while something needs them."""

import inspect
import sys
import traceback
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from structlearn.torch_utils.model_hooks import Handle

_HOOKS: Final[list[GlobalHook]] = []
_HOOK_CALLERS: Final = {"wrapper", "__setattr__", "add_module"}
"""The functions in which torch loops over its global hooks: around a step, and when a module gets a child."""


class GlobalHook:
    """A hook that stays until its last owner is released or garbage-collected.

    Args:
        register: The function of torch that registers it.
        hook: The hook.
    """

    def __init__(self, register: "Callable[[Any], Handle]", hook: Callable[..., Any]) -> None:
        self._register, self._hook = register, hook
        self._handle: Handle | None = None
        self._owners: dict[int, weakref.ref[object]] = {}
        _HOOKS.append(self)

    @property
    def is_registered(self) -> bool:
        """Whether torch calls the hook."""
        return self._handle is not None

    def keep_for(self, owner: object) -> None:
        """Register the hook, unless it is. This does not keep the owner alive."""
        key = id(owner)
        if key not in self._owners:
            self._owners[key] = weakref.ref(owner, lambda _: self.release(key))
        if self._handle is None:
            self._handle = self._register(self._hook)

    def release(self, owner_id: int) -> None:
        """Forget the owner with this `id`, if it is one."""
        self._owners.pop(owner_id, None)
        self._remove_if_unused()

    def _remove_if_unused(self) -> None:
        if self._owners or self._handle is None or sys.is_finalizing():
            return
        # The garbage collector may run at any time, and a removal would break a loop over the hooks.
        if self._may_be_running():
            weakref.finalize(_Garbage(), self._remove_if_unused).atexit = False
        elif self._handle is not None:
            handle, self._handle = self._handle, None
            handle.remove()

    def _may_be_running(self) -> bool:
        return any(
            frame.f_code.co_name in _HOOK_CALLERS and frame.f_globals.get("__name__") == self._register.__module__
            for frame, _ in traceback.walk_stack(inspect.currentframe())
        )


class _Garbage:
    """An object that lasts until the next garbage collection."""

    def __init__(self) -> None:
        self.cycle = self


def release_global_hooks(*owners: object) -> None:
    """Remove the hooks that only these owners need."""
    for hook in _HOOKS:
        for owner in owners:
            hook.release(id(owner))
