"""Describe a model as JSON, and build it again without its code.

A layer of torch.nn is its class name and attributes. Any other module also has the steps of its ``forward(x)``, as
torch.fx finds them. Building imports and evaluates nothing: a description can only name the classes and operations in
the tables below. Rejected: torch.export, whose loader unpickles, and whose result has no layers to train or prune.
"""

import inspect
import operator
import re
from collections import OrderedDict
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

import torch
from torch import Tensor, fx, nn

from structlearn.arguments.signatures import read_signature
from structlearn.inspection.fx_graph import trace_graph
from structlearn.torch_utils.restore_state import preserve_attributes

_TENSOR_OPERATIONS: Final = (  # noqa: SIM905
    "abs add amax arange bmm cat chunk clamp clone concat contiguous cos detach div einsum exp expand flatten float "
    "log log_softmax long masked_fill matmul max mean min mul norm permute pow relu repeat reshape sigmoid sin size "
    "softmax split sqrt square squeeze stack std sub sum t tanh transpose unflatten unsqueeze var view where zeros"
).split()
_OPERATORS: Final = "add eq floordiv ge getitem gt le lt matmul mul ne neg pow sub truediv".split()  # noqa: SIM905
_TENSOR_ATTRIBUTES: Final = ("T", "device", "dtype", "shape", "values")
_FUNCTIONS: Final[Mapping[str, Any]] = {
    **{f"operator.{name}": getattr(operator, name) for name in _OPERATORS},
    **{f"torch.{name}": getattr(torch, name) for name in _TENSOR_OPERATIONS if hasattr(torch, name)},
    **{
        f"functional.{name}": function
        for name, function in vars(nn.functional).items()
        if inspect.isroutine(function)
        and not name.startswith("_")
        and (function.__module__ in {"torch", "torch._C._nn", "torch.nn.functional"} or "pool" in name)
    },
}
_LAYERS: Final = {
    name: kind
    for name, kind in (vars(nn) | vars(nn.modules.linear)).items()  # attention has a linear layer of its own
    if isinstance(kind, type) and issubclass(kind, nn.Module)
}
_CONTAINERS: Final[Mapping[str, Any]] = {kind.__name__: kind for kind in (list, tuple, set, dict, OrderedDict)}


class TracedModule(nn.Module):
    """Stands for a module of a user's class: it has the same layers and tensors, and repeats its forward pass."""

    traced_steps: dict[str, list[Any]]
    """For `train` and `eval`: the kind, target, arguments and keyword arguments of each node after the input."""

    def forward(self, x: Any) -> Any:
        """Return what the original module would."""
        results = [x]
        for kind, target, *arguments in self.traced_steps["train" if self.training else "eval"]:
            args, kwargs = _decode(["list", arguments], {"result": results})
            if kind == "output":
                break
            if kind == "call_module":
                result = self.get_submodule(target)(*args, **kwargs)
            elif kind == "get_attr":
                result = named_tensors(self)[target]
            elif kind == "call_method" and target in _TENSOR_OPERATIONS:
                result = getattr(args[0], target)(*args[1:], **kwargs)
            elif target == "getattr" and args[1] in _TENSOR_ATTRIBUTES:
                result = getattr(*args)
            else:
                result = _FUNCTIONS[target](*args, **kwargs)
            results.append(result)
        return args[0]


def named_tensors(model: nn.Module) -> dict[str, Tensor]:
    """Return a model's parameters, its buffers, and the tensors that are plain attributes."""
    tensors = dict(model.named_parameters()) | dict(model.named_buffers())
    for prefix, module in model.named_modules():
        for name, value in vars(module).items():
            if isinstance(value, Tensor):
                tensors[f"{prefix}.{name}".lstrip(".")] = value
    return tensors


def describe_layers(model: nn.Module, *, will_be_pruned: bool) -> dict[str, Any]:
    """Return the description of a model, which refers to its :func:`named_tensors`.

    Raises:
        ValueError: the model cannot be described; says why.
    """
    known = {id(function): ["function", name] for name, function in _FUNCTIONS.items()}
    known |= {id(tensor): ["tensor", name] for name, tensor in named_tensors(model).items()}
    known |= {id(module): ["module", name] for name, module in model.named_modules()}
    description = {}
    for name, module in model.named_modules():
        kind = type(module).__name__
        try:
            if _LAYERS.get(kind) is type(module):
                state = module.__getstate__()
            else:
                kind, state = "", _traced_state(module, known, will_be_pruned=will_be_pruned)
            description[name] = [kind, _encode(state, known)]
        except ValueError as error:
            raise ValueError(f"{type(module).__name__} {error}") from None
    return description


def build_layers(description: Mapping[str, Any], tensors: Mapping[str, Tensor]) -> nn.Module:
    """Return the model of a description, with these tensors. Raises KeyError or ValueError if it is not valid."""
    modules = {name: object.__new__(_LAYERS[kind] if kind else TracedModule) for name, (kind, _) in description.items()}
    tables = {"module": modules, "tensor": tensors, "function": _FUNCTIONS}
    for name, (_, state) in description.items():
        nn.Module.__init__(modules[name])  # a newer torch may have more attributes
        attributes, kind = _decode(state, tables), type(modules[name])
        if not isinstance(attributes, dict) or any(callable(getattr(kind, key, None)) for key in attributes):
            raise ValueError(f"the attributes of {name!r} are not those of a {kind.__name__}")
        modules[name].__setstate__(attributes)
    return modules[""]


class _OneLevelTracer(fx.Tracer):
    proxy_buffer_attributes = True

    def is_leaf_module(self, m: nn.Module, module_qualified_name: str) -> bool:
        return True


def _traced_state(module: nn.Module, known: Mapping[int, Any], *, will_be_pruned: bool) -> dict[str, Any]:
    """Return the attributes of the :class:`TracedModule` that stands for a module."""
    bases = set(type(module).__mro__).intersection(_LAYERS.values()) - {nn.Module, nn.Sequential}
    if bases or "forward" in vars(module) or type(module).train is not nn.Module.train:
        raise ValueError("changes how a module of torch works")
    if len(read_signature(module.forward).parameters) != 1:
        raise ValueError("does not take exactly one argument")
    if will_be_pruned and any(type(value) is int for value in vars(module).values()):
        raise ValueError("has sizes as attributes, which pruning may change")  # in a trace they are constants
    common = vars(nn.Module())
    state = {key: value for key, value in vars(module).items() if key in common or isinstance(value, Tensor)}
    return state | {"traced_steps": {mode: _trace_steps(module, mode, known) for mode in ("train", "eval")}}


def _trace_steps(module: nn.Module, mode: str, known: Mapping[int, Any]) -> list[Any]:
    with preserve_attributes(module.modules()):  # tracing adds constants to the module
        module.training = mode == "train"
        graph = trace_graph(module, _OneLevelTracer)
    if graph is None:
        raise ValueError("has a forward pass that torch.fx cannot trace")
    results = {id(node): ["result", index] for index, node in enumerate(graph.nodes)}
    allowed = {"call_method": _TENSOR_OPERATIONS, "get_attr": named_tensors(module)}
    steps = []
    for node in list(graph.nodes)[1:]:
        target = node.target
        if target is getattr and node.args[1] in _TENSOR_ATTRIBUTES:
            target = "getattr"
        elif node.op == "call_function":
            _, target = _encode(target, known)
        elif node.op in allowed and target not in allowed[node.op]:
            raise ValueError(f"uses {target}")
        steps.append([node.op, target, _encode(node.args, results), _encode(node.kwargs, results)])
    return steps


def _encode(value: Any, known: Mapping[int, Any]) -> Any:
    """Return a plain value as it is, and any other as [kind, content]. `known` has those of some objects, by id."""
    if value is None or isinstance(value, int | float | str):
        return value
    if id(value) in known:
        return known[id(value)]
    if value is Ellipsis:
        return ["ellipsis", None]
    if isinstance(value, slice):
        return ["slice", [_encode(item, known) for item in (value.start, value.stop, value.step)]]
    for name, kind in reversed(list(_CONTAINERS.items())):  # OrderedDict before dict
        if isinstance(value, kind):
            return [name, [_encode(item, known) for item in (value.items() if isinstance(value, dict) else value)]]
    with suppress(TypeError):
        return operator.index(value)  # a size that numpy has computed
    raise ValueError(f"uses {getattr(value, '__name__', type(value).__name__)}")


def _decode(value: Any, tables: Mapping[str, Any]) -> Any:
    """Undo :func:`_encode`. `tables` has the known objects of each kind."""
    if isinstance(value, dict):  # its names would escape the check below
        raise ValueError("it has a dict that is not encoded")  # noqa: TRY004  an invalid file
    if not isinstance(value, list):
        return value
    kind, content = value
    if kind in tables:
        return tables[kind][content]
    if kind == "ellipsis":
        return Ellipsis
    items = [_decode(item, tables) for item in content]
    decoded = slice(*items) if kind == "slice" else _CONTAINERS[kind](items)
    # An export writes the names of layers and arguments into generated code.
    if isinstance(decoded, dict) and not all(re.fullmatch(r"(?!__)[\w -]+", str(key)) for key in decoded):
        raise ValueError(f"it has an unusual name among {list(decoded)}")
    return decoded
