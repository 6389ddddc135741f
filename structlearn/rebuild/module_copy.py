"""Copy a user's module so that its hooks and other functions act on the copy.

`deepcopy` drops the hooks of parameters, and shares functions, whose closures and globals then refer to the original.
What a function refers to apart from the module stays shared: a mask, say, or a list that it appends to.
"""

import dis
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from copy import deepcopy
from functools import partial
from types import CellType, FunctionType, MethodType, ModuleType
from typing import Any, Final

from torch import Tensor, nn

from structlearn.arguments.bytecode import nested_code
from structlearn.rebuild.layer_description import named_tensors
from structlearn.torch_utils.attribute_owners import MAX_ENTRIES, own_attributes, package_of
from structlearn.torch_utils.restore_state import override_attribute
from structlearn.torch_utils.undo_writes import is_ordinary

_MAX_DEPTH: Final = 6
"""How many references are followed from a module: to its table of hooks, a hook, that one's closure, and so on."""
_HOOK_TABLES: Final = {
    "_backward_hooks": "register_hook",
    "_post_accumulate_grad_hooks": "register_post_accumulate_grad_hook",
}
"""Where torch keeps a tensor's hooks, of which it has no public list, and the method that adds one."""


def copy_module[M: nn.Module](module: M, values: Mapping[int, Tensor] | None = None) -> M:
    """Return a deep copy with the hooks and attributes of the parameters.

    Args:
        module: the original, which is not modified.
        values: what the copy has in place of some tensors, by their ids.

    Raises:
        TypeError, RuntimeError: something cannot be copied.
    """
    memo: dict[int, Any] = dict(values or {})
    memo |= {id(each): _in_class_of(each, memo[id(each)]) for each in module.parameters() if id(each) in memo}
    referring = _find_referring(_parts(module), module)
    functions = {
        key: _with_own_references(each, referring) for key, each in referring.items() if type(each) is FunctionType
    }

    def follow(value: Any) -> Any:
        if id(value) not in referring:
            return value
        if type(value) is tuple:
            return tuple(map(follow, value))
        if type(value) is partial:
            return partial(
                follow(value.func), *map(follow, value.args), **{k: follow(v) for k, v in value.keywords.items()}
            )
        return functions.get(id(value)) or deepcopy(value, memo)

    copy = deepcopy(module, memo)
    for key, holder in referring.items():
        if key in functions:
            _redirect(functions[key], holder, follow)
        elif not isinstance(holder, Tensor | tuple | partial | MethodType):
            _replace_functions(holder, referring, follow)
    for parameter in module.parameters():
        _copy_extras(memo[id(parameter)], parameter, follow)
    return copy


def _in_class_of(original: nn.Parameter, new: nn.Parameter) -> nn.Parameter:
    is_subclass = nn.Parameter in type(original).__mro__[1:]
    return nn.Parameter.__new__(type(original), new.detach(), new.requires_grad) if is_subclass else new


def _replace_functions(holder: Any, referring: Mapping[int, Any], follow: Callable[[Any], Any]) -> None:
    """Put the new functions into the copy of their holder. `deepcopy` returns a function without a look at its memo."""
    for name, value in _slots(holder).items():
        if type(value) in {FunctionType, tuple, partial} and id(value) in referring:
            copy = follow(holder)
            (copy if isinstance(copy, dict | list) else vars(copy))[name] = follow(value)


def _copy_extras(copy: nn.Parameter, original: nn.Parameter, follow: Callable[[Any], Any]) -> None:
    """Give a parameter the attributes and hooks of another, as `follow` translates them."""
    vars(copy).update({name: follow(value) for name, value in vars(original).items() if name not in vars(copy)})
    for register, hook in _hooks(original):
        with override_attribute(copy, "requires_grad", value=True):
            getattr(copy, register)(follow(hook))


def refers_to(value: object, model: nn.Module) -> bool:
    """Return whether an object or a function refers to a model's trainable parameter, or to a module that has one."""
    modules = [module for module in model.modules() if any(each.requires_grad for each in module.parameters())]
    try:
        return id(value) in _find_referring(
            [*modules, *(each for each in model.parameters() if each.requires_grad)], value
        )
    except TypeError:  # to a view of one
        return True


def _slots(holder: Any) -> Mapping[Any, Any]:
    """Return the entries of a dict or a list, or else the attributes of an object."""
    if isinstance(holder, dict):
        return holder
    return dict(enumerate(holder)) if isinstance(holder, list) else getattr(holder, "__dict__", {})


def _parts(module: nn.Module) -> list[Any]:
    """Return the modules, tensors and containers of which a copy has its own."""
    attributes = (value for each in module.modules() for value in own_attributes(each).values())
    containers = [value for value in attributes if isinstance(value, list | dict | set)]
    return [*module.modules(), *named_tensors(module).values(), *containers]


def _find_referring(targets: Iterable[Any], root: object) -> dict[int, Any]:
    """Return the targets, and all objects near `root` from which references lead to one, by id.

    Raises:
        TypeError: a function holds a view of a target, which could not follow it.
    """
    found = {id(target): target for target in targets}
    level = [*root.modules(), *root.parameters()] if isinstance(root, nn.Module) else [root]
    seen, holders = {id(each): each for each in level}, dict[int, list[Any]]()
    for _ in range(_MAX_DEPTH):
        pairs, level = [(holder, value) for holder in level for value in _references(holder)], []
        for holder, value in pairs:
            holders.setdefault(id(value), []).append(holder)
            if id(value) not in seen:
                seen[id(value)] = value
                level.append(value)
    weights = {_storage(each) for each in found.values() if isinstance(each, nn.Parameter)} - {0}
    for key, value in seen.items():
        is_view = isinstance(value, Tensor) and key not in found and _storage(value) in weights
        if is_view and (functions := [each for each in holders[key] if isinstance(each, FunctionType)]):
            raise TypeError(f"{functions[0].__qualname__} holds a view of a parameter; let it take the parameter")
    waiting = list(found)
    while waiting:
        for holder in holders.pop(waiting.pop(), ()):
            found[id(holder)] = holder
            waiting.append(id(holder))
    return found


def _storage(tensor: Tensor) -> int:
    return tensor.untyped_storage().data_ptr() if is_ordinary(tensor) else 0


def _references(holder: Any) -> list[Any]:
    """Return what an object refers to directly."""
    if isinstance(holder, type | ModuleType) or (
        package_of(holder) == "structlearn" and not isinstance(holder, nn.Module)
    ):
        return []
    match holder:
        case FunctionType():
            defaults = [*(holder.__defaults__ or ()), *(holder.__kwdefaults__ or {}).values()]
            found = [*map(_content, holder.__closure__ or ()), *defaults, *_used_globals(holder).values()]
        case MethodType():
            found = [holder.__self__]
        case partial():
            found = [holder.func, *holder.args, *holder.keywords.values()]
        case Tensor():
            found = [*vars(holder).values(), *(hook for _, hook in _hooks(holder))]
        case dict() | list() | tuple() | set() if len(holder) > MAX_ENTRIES:
            found = []
        case dict():
            found = [*holder, *holder.values()]
        case list() | tuple() | set():
            found = list(holder)
        case _:
            found = list(getattr(holder, "__dict__", {}).values())
    return found


def _hooks(tensor: Tensor) -> Iterator[tuple[str, Any]]:
    """Yield the user's hooks of a tensor, each after the name of the method that has registered it."""
    for table, register in _HOOK_TABLES.items():
        for hook in (getattr(tensor, table, None) or {}).values():
            function = getattr(hook, "func", hook)
            if package_of(getattr(function, "__func__", function)) != "structlearn":
                yield register, hook


def _content(cell: CellType) -> Any:
    with suppress(ValueError):  # the variable has no value
        return cell.cell_contents
    return None


def _used_globals(function: FunctionType) -> dict[str, Any]:
    """Return the global variables that a function, or one within it, loads."""
    found = dict[str, Any]()
    for code in nested_code(function.__code__):
        names = {each.argval for each in dis.get_instructions(code) if each.opname == "LOAD_GLOBAL"}
        found |= {name: function.__globals__[name] for name in names & function.__globals__.keys()}
    return found


def _with_own_references(function: FunctionType, referring: Mapping[int, Any]) -> FunctionType:
    """Return a function with the same code, and with cells and globals of its own where these must change."""
    cells = tuple(CellType() if id(_content(cell)) in referring else cell for cell in function.__closure__ or ())
    has_own_globals = any(id(value) in referring for value in _used_globals(function).values())
    scope = dict(function.__globals__) if has_own_globals else function.__globals__
    copy = FunctionType(function.__code__, scope, function.__name__, None, cells)
    copy.__qualname__, copy.__module__ = function.__qualname__, function.__module__
    vars(copy).update(vars(function))
    return copy


def _redirect(copy: FunctionType, original: FunctionType, follow: Callable[[Any], Any]) -> None:
    """Fill the result of :func:`_with_own_references` with what `follow` gives for the original's values."""
    for new, old in zip(copy.__closure__ or (), original.__closure__ or (), strict=True):
        if new is not old:
            new.cell_contents = follow(old.cell_contents)
    if copy.__globals__ is not original.__globals__:
        copy.__globals__.update({name: follow(value) for name, value in _used_globals(original).items()})
    copy.__defaults__ = tuple(map(follow, original.__defaults__ or ())) or None
    copy.__kwdefaults__ = {name: follow(value) for name, value in (original.__kwdefaults__ or {}).items()} or None
