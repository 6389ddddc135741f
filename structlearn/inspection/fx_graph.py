"""Queries on a model's torch.fx graph: its output layer, and the units that each layer's input channels come from."""

import operator
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from threading import Lock
from typing import Final

import torch
from torch import Tensor, fx, nn

from structlearn.arguments.signatures import readable_annotations

_CAT_FUNCTIONS: Final = (torch.cat, torch.concat, torch.concatenate)

_TRACE_LOCK: Final = Lock()
"""Held while torch.fx traces: it patches `nn.Module` meanwhile, and two threads at once would leave it patched."""


class _Tracer(fx.Tracer):
    """A tracer that treats every module with parameters and without children as one node, not only torch's layers."""

    def is_leaf_module(self, m: nn.Module, module_qualified_name: str) -> bool:
        computes = next(m.parameters(), None) is not None or isinstance(m, nn.SyncBatchNorm)  # a run may subclass it
        layer = computes and next(m.children(), None) is None
        return layer or super().is_leaf_module(m, module_qualified_name)


def trace_graph(model: nn.Module, tracer: type[fx.Tracer] = _Tracer) -> fx.Graph | None:
    """Return the model's torch.fx graph, or None if it cannot be traced, as with data-dependent control flow."""
    try:
        with _TRACE_LOCK, readable_annotations(type(model).forward):
            return tracer().trace(model)
    except Exception:  # noqa: BLE001  a forward pass may raise any error when it is given a proxy
        return None


def modules_used_once(model: nn.Module, graph: fx.Graph) -> set[str]:
    """Return the names of the modules that a graph calls once, and whose tensors are neither shared nor read by it."""
    calls = Counter(str(node.target) for node in graph.nodes if node.op == "call_module")
    read = {str(node.target).rpartition(".")[0] for node in graph.nodes if node.op == "get_attr"}
    owners = Counter(each for _, each in model.named_parameters(remove_duplicate=False))
    return {
        name
        for name, count in calls.items()
        if count == 1 and name not in read and all(owners[each] == 1 for each in model.get_submodule(name).parameters())
    }


def sequential_graph(model: nn.Module) -> fx.Graph:
    """Return a fallback graph for an untraceable model: its leaf modules in a chain, in order of registration."""
    graph = fx.Graph()
    node = graph.placeholder("x")
    for name, module in model.named_modules():
        if next(module.children(), None) is None:
            node = graph.call_module(name, (node,))
    graph.output(node)
    return graph


def downstream_nodes(starts: Iterable[fx.Node], stop: Callable[[fx.Node], bool]) -> list[fx.Node]:
    """Return the nodes downstream of `starts`, nearest first, without going past nodes for which `stop` is true."""
    first = list(starts)
    queue = list(first)
    for node in queue:  # the list grows while it is read
        if node in first or not stop(node):
            queue += [user for user in node.users if user not in queue]
    return queue[len(first) :]


def trace_input_units(model: nn.Module, outputs: Mapping[str, Tensor | None]) -> dict[str, Tensor]:
    """Return the units of the input channels of each leaf module, by its name, where they are known.

    Values pass through operations that keep channels in place: activations, pooling, normalization. A concatenation
    along the channels has the units of all parts. A sum has the units of its first term: the branch in a ResNet, and
    the shortcut in a wide ResNet, which writes the sum the other way round. Other changes of the channels are not
    detected here: callers compare the numbers of channels. If the model has no graph, each child module is followed
    by itself.

    Args:
        model: The model.
        outputs: The units of each module's output channels, by its name; None for a module that keeps its input
            channels.
    """
    found: dict[str, Tensor] = {}
    graph = trace_graph(model)
    if graph is None:
        for part, child in model.named_children():
            below = f"{part}."
            within = {name.removeprefix(below): each for name, each in outputs.items() if name.startswith(below)}
            found |= {below + name: each for name, each in trace_input_units(child, within).items()}
        return found
    origin: dict[fx.Node, Tensor | None] = {}
    for node in graph.nodes:
        input_units = [origin.get(other) for other in _input_nodes(node)]
        passed = next((units for units in input_units if units is not None), None)
        if node.op == "call_module":
            name = str(node.target)
            if input_units and input_units[0] is not None:
                found[name] = input_units[0]
            produced = outputs.get(name)
            passed = produced if produced is not None else (input_units[0] if input_units else None)
        elif node.op == "call_function" and node.target in _CAT_FUNCTIONS:
            passed = (
                torch.cat([units for units in input_units if units is not None]) if _all_known(input_units) else None
            )
        elif node.op == "call_function" and node.target is operator.getitem:
            passed = input_units[0] if input_units else None
        origin[node] = passed
    return found


def last_layer(model: nn.Module, kinds: tuple[type[nn.Module], ...]) -> str | None:
    """Return the name of the last layer of these kinds before the model's output, or None.

    The graph is followed back from the output. Without a graph, the layer that was registered last is returned.
    """
    modules = dict(model.named_modules())
    graph = trace_graph(model)
    if graph is not None:
        (node,) = [node for node in graph.nodes if node.op == "output"]
        while inputs := _input_nodes(node):
            node = inputs[0]
            if node.op == "call_module" and isinstance(modules[str(node.target)], kinds):
                return str(node.target)
        return None
    return next((name for name, module in reversed(modules.items()) if isinstance(module, kinds)), None)


def _input_nodes(node: fx.Node) -> list[fx.Node]:
    """Return the nodes among a node's arguments, in order, including those in lists."""
    found: list[fx.Node] = []
    fx.map_arg((node.args, node.kwargs), found.append)
    return found


def _all_known(given: list[Tensor | None]) -> bool:
    return bool(given) and all(units is not None for units in given)
