"""What belongs to a custom optimizer: all that can be reached from its attributes and from those of its parameters.

Optimizers keep state in `self.state`, in their groups, in attributes, in helper objects, and in optimizers that they
wrap. Checkpoints and cuts have to find it wherever it is.
"""

import inspect
import sys
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from structlearn.hpc.code_copy.overlay.files import is_installed

Label = tuple[tuple[str, Any], ...]
"""The way from an optimizer to a tensor, alike for all parameters. Each step is a kind and a key: `attribute` or
`item`; `parameter` or `id` for the item whose key is the parameter or its id; `start` to begin at the parameter."""

_TOP_LEVEL: Final = (("attribute", "state"), ("parameter", None))
_OTHERS_PACKAGES: Final = frozenset({"torch", "numpy", "structlearn", *sys.stdlib_module_names}) - {"__main__"}


class StateTensor(NamedTuple):
    """A tensor in an optimizer's state, and the parameter under which it is kept, if there is one."""

    label: Label
    parameter: Tensor | None
    value: Tensor


def is_optimizer(value: Any) -> bool:
    """Return whether an object can serve as an optimizer. Not every wrapper inherits from torch's class."""
    if isinstance(value, type):
        return False
    return callable(getattr(value, "step", None)) and isinstance(getattr(value, "param_groups", None), list)


def outermost_with(optimizer: Any, *methods: str) -> list[Any]:
    """Return the optimizer if it has these methods, and otherwise the optimizers within it that have them."""
    waiting, seen, found = [optimizer], set(), []
    while waiting:
        current = waiting.pop(0)
        if id(current) in seen:
            continue
        seen.add(id(current))
        if all(callable(getattr(current, name, None)) for name in methods):
            found.append(current)
        else:
            waiting += _inner_optimizers(current)
    return found


def _inner_optimizers(optimizer: Any) -> list[Any]:
    found = []
    for value in vars(optimizer).values():
        if isinstance(value, dict):
            candidates = list(value.values())
        else:
            candidates = list(value) if isinstance(value, list | tuple) else [value]
        # The class is asked first, since an object of options may raise any error for an attribute that it lacks.
        found += [each for each in candidates if hasattr(type(each), "step") and is_optimizer(each)]
    return found


def attributes_of(owner: Any) -> dict[str, Any]:
    """Return an object's attributes, without torch's registries of hooks and the marks that a run sets."""
    skipped = ("_optimizer_step_", "_optimizer_state_dict_", "_optimizer_load_state_dict_", "structlearn_")
    return {name: value for name, value in vars(owner).items() if not name.startswith(skipped)}


def is_own_module(name: str, packages: Collection[str]) -> bool:
    """Return whether a module is from one of an optimizer's packages, or from the user's own files."""
    package = name.partition(".")[0]
    if package in _OTHERS_PACKAGES:
        return False
    file = getattr(sys.modules.get(name), "__file__", None) or ""
    return package in packages or not is_installed(file)


class ObjectGraph:
    """Tells an optimizer's own objects from those that it only refers to.

    Args:
        optimizer: the optimizer.
        modules: those of the model, if the optimizer was given it.

    Attributes:
        parameters: the parameters of all its groups.
        anchors: the parameters and the modules. Another process has its own, at the same positions.
    """

    def __init__(self, optimizer: Optimizer, modules: Sequence[nn.Module] = ()) -> None:
        self.optimizer = optimizer
        self.parameters: list[Tensor] = [each for group in optimizer.param_groups for each in group["params"]]
        self.anchors: list[Any] = [*self.parameters, *modules]
        self.positions = {id(anchor): position for position, anchor in enumerate(self.anchors)}
        self._storages = {_storage(parameter) for parameter in self.parameters} - {0}
        self._addresses = {parameter.data_ptr() for parameter in self.parameters} - {0}
        classes = [kind for each in (optimizer, *_inner_optimizers(optimizer)) for kind in type(each).__mro__]
        self._packages = {kind.__module__.partition(".")[0] for kind in classes}

    def is_own_class(self, kind: type) -> bool:
        """Return whether a class is from the optimizer's package, or from the user's own files."""
        return is_own_module(kind.__module__, self._packages)

    def is_holder(self, value: Any) -> bool:
        """Return whether an object's attributes are part of the optimizer's state."""
        if inspect.isclass(value) or inspect.isroutine(value) or not hasattr(value, "__dict__"):
            return False
        if isinstance(value, nn.Module):
            return not any(id(parameter) in self.positions for parameter in value.parameters())
        return isinstance(value, Optimizer | LRScheduler | SimpleNamespace) or self.is_own_class(type(value))

    def is_packed(self, kind: type) -> bool:
        """Return whether a class is a tensor subclass of its own that consists of other tensors, as 8-bit state is."""
        return issubclass(kind, Tensor) and hasattr(kind, "__tensor_unflatten__") and self.is_own_class(kind)

    def is_address(self, value: Any) -> bool:
        """Return whether a value is a view of a parameter's memory, or its address: valid only in this process."""
        if isinstance(value, Tensor):
            return _storage(value) in self._storages
        return type(value) is int and value in self._addresses

    def tensors(self) -> list[StateTensor]:
        """Return each tensor of the state once. Those of `self.state` come first."""
        seen = set(self.positions)
        found = list(self._walk(getattr(self.optimizer, "state", {}), _TOP_LEVEL[:1], None, seen))
        found += self._walk(self.optimizer, (), None, seen)
        for parameter in self.parameters:
            for name, value in attributes_of(parameter).items():
                found += self._walk(value, (("start", None), ("attribute", name)), parameter, seen)
        return found

    def views_of(self, tensors: Iterable[Tensor]) -> list[Tensor]:
        """Return the tensors of the state that share memory with these."""
        storages = {_storage(tensor) for tensor in tensors} - {0}
        return [value for _, _, value in self.tensors() if _storage(value) in storages]

    def _walk(self, value: Any, label: Label, parameter: Tensor | None, seen: set[int]) -> Iterator[StateTensor]:
        if id(value) in seen:
            return
        if isinstance(value, Tensor):
            seen.add(id(value))
            if not self.is_address(value):
                yield StateTensor(label, parameter, value)
        elif isinstance(value, dict):
            seen.add(id(value))
            for key, item in value.items():
                step, owner = self._step_for_key(key)
                yield from self._walk(item, (*label, step), parameter if owner is None else owner, seen)
        elif isinstance(value, list | tuple | deque):
            seen.add(id(value))
            for index, item in enumerate(value):
                yield from self._walk(item, (*label, ("item", index)), parameter, seen)
        elif value is self.optimizer or self.is_holder(value):
            seen.add(id(value))
            for name, item in attributes_of(value).items():
                yield from self._walk(item, (*label, ("attribute", name)), parameter, seen)

    def _step_for_key(self, key: Any) -> tuple[tuple[str, Any], Tensor | None]:
        """Return the step of a label for a key of a dict, and the parameter that the key stands for."""
        if isinstance(key, Tensor) and id(key) in self.positions:
            return ("parameter", None), key
        if type(key) is int and self.positions.get(key, len(self.parameters)) < len(self.parameters):
            return ("id", None), self.parameters[self.positions[key]]
        return ("item", key if isinstance(key, str | int | float) else type(key).__name__), None


def find_tensor(optimizer: Any, label: Label, parameter: Tensor) -> Tensor | None:
    """Return the tensor that an optimizer keeps for a parameter under a label; None if it has none."""
    value = optimizer
    for kind, key in label:
        if kind == "start":
            value = parameter
        elif kind == "attribute":
            value = getattr(value, key, None)
        elif isinstance(value, dict):
            value = value.get(key if kind == "item" else parameter if kind == "parameter" else id(parameter))
        elif isinstance(value, list | tuple | deque) and isinstance(key, int) and key < len(value):
            value = value[key]
        else:
            return None
    return value if isinstance(value, Tensor) else None


def is_parameter_state(label: Label) -> bool:
    """Return whether a label has the form ``state[parameter][key]``, of the optimizer or of one that it wraps."""
    return label[-3:-1] == _TOP_LEVEL


def describe_label(label: Label) -> str:
    """Return a label as its author would write it, such as ``self.state[p]['momentum']``."""
    text = "self"
    for kind, key in label:
        steps = {"attribute": f".{key}", "item": f"[{key!r}]", "parameter": "[p]", "id": "[id(p)]"}
        text = "p" if kind == "start" else text + steps[kind]
    return text


def _storage(tensor: Tensor) -> int:
    """Return the address of a tensor's storage; 0 if it has none of its own."""
    is_plain = type(tensor) in {Tensor, nn.Parameter} and tensor.layout == torch.strided
    return tensor.untyped_storage().data_ptr() if is_plain else 0
