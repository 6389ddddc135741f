"""Copies and pickles of a model in training, without any trace of the training's hooks.

So a pickle names only the model's own classes, which is what ``torch.load(weights_only=True)`` is told to allow.
"""

import weakref
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

from torch import nn

from structlearn.torch_utils.model_hooks import EagerHook, Handle, MethodOverride, ModelHooks, hookable_modules
from structlearn.training.user_loop.averaged_evaluation import end_copying


class PlainCopies(ModelHooks):
    """Overrides the method by which pickle and copy read a module.

    Attributes:
        before_copying: May give the model other weights until :func:`end_copying`, and returns whether it did.
    """

    def __init__(self, model: nn.Module) -> None:
        super().__init__(model)
        self.before_copying: Callable[[], bool] | None = None

    def _register(self) -> list[Handle]:
        return [_PlainState(module, self) for module in hookable_modules(self._model)]


class _PlainState(MethodOverride):
    def __init__(self, module: nn.Module, copies: PlainCopies) -> None:
        super().__init__(module, "__getstate__")
        self._copies = copies

    def __call__(self) -> Any:
        state = self.original()
        if not isinstance(state, dict):
            return state
        if not isinstance(self.replaced, _PlainState):  # otherwise another training may watch this very object
            state = OrderedDict(_without_hooks(state))  # a dict takes no weak reference
        # Neither pickle nor deepcopy says when it is done, but both keep the state until then. Rejected: putting
        # averaged copies into the state, which would part them from an optimizer that is copied with the model.
        if self._copies.before_copying is not None and self._copies.before_copying():
            weakref.finalize(state, end_copying)
        return state


def _without_hooks(attributes: dict[str, Any]) -> dict[str, Any]:
    """Return a module's attributes without our overrides and hooks. All tables of hooks share one range of keys."""
    plain = dict(attributes)
    for name, value in attributes.items():
        if isinstance(value, MethodOverride):
            while isinstance(plain[name], MethodOverride):
                plain[name] = plain[name].replaced
            if plain[name] is None:
                del plain[name]
    tables = {name: table for name, table in plain.items() if "_hooks" in name and type(table) is OrderedDict}
    ours = {key for table in tables.values() for key, hook in table.items() if _is_ours(hook)}
    for name, table in tables.items():
        if not ours.isdisjoint(table):
            plain[name] = OrderedDict((key, hook) for key, hook in table.items() if key not in ours)
    return plain


def _is_ours(hook: Any) -> bool:
    return type(getattr(hook, "hook", hook)) is EagerHook  # torch wraps the hooks that run before a load
