"""Wrappers that depend on the shapes of a model's parameters: DistributedDataParallel and torch.compile."""

import gc
import warnings
import weakref
from collections.abc import Callable
from functools import cache
from typing import Any, Final

import torch
from torch import distributed, nn
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.hooks import RemovableHandle

from structlearn.structure import Cut
from structlearn.torch_utils.global_hooks import GlobalHook
from structlearn.torch_utils.model_hooks import EagerHook
from structlearn.torch_utils.narrow_convolutions import is_narrow_convolution

_DATA_PARALLEL: Final[weakref.WeakSet[nn.Module]] = weakref.WeakSet()
_COMPILED: Final[weakref.WeakSet[nn.Module]] = weakref.WeakSet()
"""All wrappers that were created while a training existed. A module does not know what wraps it."""
_STALE: Final[weakref.WeakKeyDictionary[nn.Module, RemovableHandle]] = weakref.WeakKeyDictionary()
"""The wrappers whose model was cut, each with the hook that renews it."""
_COMPILE_WATCHERS: Final[weakref.WeakSet[Any]] = weakref.WeakSet()


class WrappedModel(nn.Module):
    """A model in a wrapper that is rebuilt after each cut. :meth:`structlearn.Training.wrap` creates one.

    It has the attributes of the current wrapper, such as `no_sync` and `module`.

    Args:
        build: Returns a new wrapper around the model.
        is_cut_soon: Returns whether more cuts follow within a few steps, so that compiling is not worth its time.
    """

    def __init__(self, build: Callable[[], nn.Module], is_cut_soon: Callable[[], bool]) -> None:
        super().__init__()
        self._build, self._is_cut_soon = build, is_cut_soon
        self.rebuild()

    def rebuild(self) -> None:
        """Replace the wrapper. For DistributedDataParallel this is a collective operation."""
        self._modules.pop("wrapper", None)  # so that the old one's buckets are freed first
        with torch.enable_grad():
            wrapper = self._build()
        if not isinstance(wrapper, nn.Module):
            raise TypeError(f"a wrapper takes the model and returns a module, got a {type(wrapper).__name__}")
        self.wrapper = wrapper
        self._is_compiled = any(each in _COMPILED for each in wrapper.modules())

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """Call the wrapper."""
        if self._is_compiled and not torch.compiler.is_compiling() and self._is_cut_soon():
            with torch.compiler.set_stance("force_eager"):
                return self.wrapper(*args, **kwargs)
        return self.wrapper(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        try:
            return super().__getattr__(name)
        except AttributeError:
            if name == "wrapper" or name.startswith("_"):
                raise
            return getattr(self.wrapper, name)


class ModelWrappers:
    """Keeps the wrappers of a model valid across cuts, or makes their use an error."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._wrapped: list[WrappedModel] = []
        """Strong references: ranks must rebuild the same wrappers, whenever their garbage collectors run."""
        if not _WRAPPER_WATCH.is_registered:
            _find_earlier_wrappers.cache_clear()
        _WRAPPER_WATCH.keep_for(self)
        for module in model.modules():  # parts may have been compiled already
            unwrap_model(module)

    def add(self, build: Callable[[], nn.Module], is_cut_soon: Callable[[], bool]) -> WrappedModel:
        """Return a new :class:`WrappedModel`."""
        self._wrapped.append(WrappedModel(build, is_cut_soon))
        return self._wrapped[-1]

    def follow(self, cut: Cut) -> None:
        """Invalidate all wrappers around parameters that were cut, and rebuild those of :meth:`add`."""
        names = set(cut.names)
        changed = {id(parameter) for parameter, name in cut.name_of.items() if name in names}
        if changed:
            self.invalidate(changed)

    def invalidate(self, changed: set[int]) -> None:
        """Do so for the parameters with these ids, which have other shapes now."""
        for wrapper in _data_parallel_wrappers():
            if wrapper not in _STALE and _holds_any(wrapper, changed):
                _STALE[wrapper] = wrapper.register_forward_pre_hook(EagerHook(_renew_reducer, torch.is_grad_enabled))
        # torch compiles again for new shapes, but only eight times: then it runs eagerly, or fails with `fullgraph`.
        if self._is_compiled():
            torch.compiler.reset()
        self.rebuild()

    def rebuild(self) -> None:
        """Rebuild the wrappers of :meth:`add`."""
        for each in self._wrapped:
            each.rebuild()

    def warn_of_narrow_convolutions(self) -> None:
        """Warn if a cut has left a layer whose backward pass is not safe in the way that the model is run."""
        narrow = [name for name, each in self._model.named_modules() if is_narrow_convolution(each)]
        is_channels_last = any(each.dim() == 4 and not each.is_contiguous() for each in self._model.parameters())
        if narrow and (is_channels_last or self._is_compiled()):
            warnings.warn(
                f"pruning has left the strided 1x1 convolution {narrow[0]} with 2 to 7 input channels, whose backward "
                f"pass can crash torch on a CPU under channels_last or torch.compile; train without these, or give "
                f"multiple_of=8",
                stacklevel=2,
            )

    def is_data_parallel(self) -> bool:
        """Return whether DistributedDataParallel wraps the model or a part of it."""
        parameters = {id(each) for each in self._model.parameters()}
        inside = any(isinstance(each, DistributedDataParallel) for each in self._model.modules())
        return inside or any(_holds_any(each, parameters) for each in _data_parallel_wrappers())

    def _is_compiled(self) -> bool:
        in_place = any(getattr(each, "_compiled_call_impl", None) for each in self._model.modules())
        parameters = {id(each) for each in self._model.parameters()}
        return in_place or any(_holds_any(each, parameters) for each in _COMPILED)


def unwrap_model(model: nn.Module) -> nn.Module:
    """Return the module inside wrappers for data parallelism and compilation, and take note of these."""
    for name, inner in model.named_children():
        if name == "_orig_mod" or isinstance(model, nn.DataParallel | DistributedDataParallel):
            _note_wrapper(model, name, None)
            return unwrap_model(inner)
    return model


def compiled_wrappers() -> list[nn.Module]:
    """Return the known wrappers of torch.compile."""
    return list(_COMPILED)


def watch_compiling(watcher: Any) -> None:
    """Call ``watcher.note_compiled(wrapper, module)`` for each new one, as long as the watcher exists."""
    _COMPILE_WATCHERS.add(watcher)


@cache
def _find_earlier_wrappers() -> None:
    """Note the wrappers from when no training existed, such as Lightning's. This visits all objects, once."""
    for found in gc.get_objects():
        if DistributedDataParallel in type(found).__mro__:  # isinstance would wake lazy proxies
            _DATA_PARALLEL.add(found)


def _data_parallel_wrappers() -> list[nn.Module]:
    if distributed.is_available() and distributed.is_initialized():
        _find_earlier_wrappers()
    return list(_DATA_PARALLEL)


def _note_wrapper(module: nn.Module, name: str, submodule: nn.Module | None) -> None:
    if isinstance(module, DistributedDataParallel):
        _DATA_PARALLEL.add(module)
    elif name == "_orig_mod":  # the class of a compiled module is private
        _COMPILED.add(module)
        if submodule is not None:
            for watcher in _COMPILE_WATCHERS:
                watcher.note_compiled(module, submodule)


_WRAPPER_WATCH: Final = GlobalHook(register_module_module_registration_hook, _note_wrapper)


def _holds_any(wrapper: nn.Module, parameters: set[int]) -> bool:
    return any(id(each) in parameters for each in wrapper.parameters())


def _renew_reducer(wrapper: Any, *_: Any) -> None:
    """Give a DistributedDataParallel wrapper buckets for the present shapes, as unpickling it would."""
    if wrapper.process_group is not distributed.group.WORLD or getattr(wrapper, "_comm_hooks", None):
        raise RuntimeError(
            "the model was pruned, and a DistributedDataParallel wrapper with its own process group or a communication "
            "hook cannot follow; leave these out, or use structlearn.prepare(...).wrap(...), which creates the wrapper "
            "again after each cut"
        )
    _STALE.pop(wrapper).remove()
    # A new reducer of a static graph needs a first iteration that the wrapper believes it has done.
    unused = wrapper.find_unused_parameters or wrapper.static_graph
    wrapper.__setstate__(wrapper.__getstate__() | {"static_graph": False, "find_unused_parameters": unused})
