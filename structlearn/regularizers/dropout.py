"""Dropout before layers of any model (Michiardi's lecture slides; Srivastava et al. 2014)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, fx, nn

from structlearn.arguments.checks import check_share
from structlearn.inspection.fx_graph import sequential_graph, trace_graph
from structlearn.regularizers.regularizer import Regularizer, has_hook_of, remove_hooks
from structlearn.regularizers.shadow import linear_layer_names
from structlearn.torch_utils.model_traits import model_traits, user_layer_name

if TYPE_CHECKING:
    from collections.abc import Iterable


class Dropout(Regularizer):
    """Dropout on the input of layers: each entry is 0 with probability `rate`, and otherwise divided by 1 - rate.

    The expectation is the entry itself, so evaluation needs no change. (Michiardi's slides instead multiply weights by
    the probability to stay at test time, which gives the same model.)

    Args:
        model: The model.
        rate: The probability that an entry drops out.
        layers: Names of layers, of any kind that takes floating-point numbers. By default all linear layers, Alrao's
            heads included, except those that get the model's own input, which is data.

    Raises:
        ValueError: the rate is not in [0, 1), there is no such layer, or a layer has dropout before it already.
    """

    def __init__(self, model: nn.Module, rate: float, *, layers: Iterable[str] | None = None) -> None:
        super().__init__(model)
        self.rate = check_share("rate", rate, zero=True)
        self.layers = _check_layer_names(model, layers) if layers is not None else hidden_linear_layers(model)
        if not self.layers:
            raise ValueError(
                "dropout acts before linear layers that another layer feeds, and this model has none; name layers of "
                "it, or leave dropout out"
            )
        self._hook = _DropoutHook(self.rate)
        for name in self.layers:
            if has_hook_of(model.get_submodule(name), _DropoutHook):
                raise ValueError(f"there is dropout before {name} already; attach it once, with all layers")
        for name in self.layers:
            model.get_submodule(name).register_forward_pre_hook(self._hook.before)

    def set_rate(self, rate: float) -> None:
        """Change the rate."""
        self.rate = check_share("rate", rate, zero=True)
        self._hook.set_rate(rate)

    def remove(self) -> None:
        """Remove the hooks."""
        for name in self.layers:
            remove_hooks(self.model.get_submodule(name), _DropoutHook)


class _DropoutHook:
    def __init__(self, rate: float) -> None:
        self._rate: Tensor | float = rate

    def set_rate(self, rate: float) -> None:
        """Hold the rate as a tensor from now on, so that changing it does not recompile a compiled model."""
        self._rate = torch.tensor(rate, dtype=torch.float32, device="cpu")

    def before(self, layer: nn.Module, inputs: tuple[Any, ...]) -> tuple[Any, ...] | None:
        """Apply dropout to the layer's input, before it is called."""
        if not layer.training:
            return None
        if not (inputs and isinstance(inputs[0], Tensor) and inputs[0].is_floating_point()):
            got = inputs[0].dtype if inputs and isinstance(inputs[0], Tensor) else "no tensor"
            raise ValueError(
                f"dropout before a layer of the kind {type(layer).__name__} got {got}; it is for floating-point "
                f"numbers: name the layer behind instead"
            )
        if not isinstance(self._rate, Tensor):
            return torch.nn.functional.dropout(inputs[0], self._rate), *inputs[1:]
        # Not `ge_`: the channel tracing has no rule for it, so the units before this layer could not be pruned.
        mask = (torch.rand_like(inputs[0], dtype=torch.float32) >= self._rate).float().div_(1 - self._rate)
        return inputs[0] * mask.to(inputs[0].dtype), *inputs[1:]


def _check_layer_names(model: nn.Module, layers: Iterable[str]) -> list[str]:
    known, found = dict(model.named_modules()), [layers] if isinstance(layers, str) else list(layers)
    if len(set(found)) < len(found) or not found:
        raise ValueError(f"dropout: layers names {found or 'no layer'}; name each once, or leave it out for all")
    for name in found:
        if not name or name not in known:
            shown = user_layer_name(model, name)
            linear = linear_layer_names(model if shown == name else model_traits(model).model)
            raise ValueError(
                f"dropout before {shown!r}: this model has no such layer; its linear ones are "
                f"{', '.join(linear) or 'none'}"
            )
    return found


def hidden_linear_layers(model: nn.Module) -> list[str]:
    """Return the names of the linear layers whose input comes from other layers with weights.

    The model's graph shows this. Without a graph, layers are taken to follow each other in order of registration.
    """
    traits = model_traits(model)
    inner = traits.model
    graph = trace_graph(inner) or sequential_graph(inner)
    modules, raw, fed = dict(inner.named_modules()), set[fx.Node](), set[str]()
    linear = linear_layer_names(inner)
    for node in graph.nodes:
        before = node.all_input_nodes
        data = node.op == "placeholder" or (bool(before) and all(each in raw for each in before))
        if node.op == "call_module":
            name = str(node.target)
            if name in linear and not data:
                fed.add(name)
            data = data and next(modules[name].parameters(), None) is None
        if data:
            raw.add(node)
    return [traits.name_prefix + name for name in linear if name in fed]
