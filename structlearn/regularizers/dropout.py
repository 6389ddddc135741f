"""Dropout in any model, of units or of weights.

- :class:`Dropout` acts before layers (Srivastava et al. 2014).
- :class:`DropConnect`: connections drop out, not units (Wan et al. 2013).
- :class:`TargetedDropout`: only small weights drop out, so that they can be pruned later (Gomez et al. 2019).
"""

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, fx, nn

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.checks import check_share
from structlearn.inspection.fx_graph import sequential_graph, trace_graph
from structlearn.regularizers.regularizer import Regularizer, has_hook_of, remove_hooks
from structlearn.regularizers.shadow import (
    FULLY_CONNECTED_LAYERS,
    WEIGHT_LAYERS,
    Shadow,
    Shadowed,
    chosen,
    linear_layer_names,
)
from structlearn.sparse.prunable_layers import copy_axes
from structlearn.torch_utils.model_traits import model_traits, user_layer_name
from structlearn.torch_utils.transposed_linear import TransposedLinear


def default_rate(model: nn.Module) -> float:
    """Return the rate of dropout or DropConnect for a model: a lower one if it embeds tokens."""
    embeds_tokens = any(isinstance(module, nn.Embedding) for module in model.modules())
    return defaults.EMBEDDING_DROPOUT_RATE if embeds_tokens else defaults.DROPOUT_RATE


class Dropout(Regularizer):
    """Dropout on the input of layers: each entry is 0 with probability `rate`, and otherwise divided by 1 - rate.

    The expectation is the entry itself, so evaluation needs no change. (The original form instead multiplies weights
    by the probability to stay at test time, which gives the same model.)

    Args:
        model: The model.
        rate: The probability that an entry drops out; None: 0.5, or 0.1 in a model with an `nn.Embedding`.
        layers: Names of layers, of any kind that takes floating-point numbers. By default all linear layers, Alrao's
            heads included, except those that get the model's own input, which is data.

    Raises:
        ValueError: the rate is not in [0, 1), there is no such layer, or a layer has dropout before it already.
    """

    def __init__(self, model: nn.Module, rate: float | None, *, layers: Iterable[str] | None = None) -> None:
        super().__init__(model)
        self.has_default_rate = rate is None
        self.rate = default_rate(model) if rate is None else check_share("rate", rate, zero=True)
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


class DropConnect(Shadowed):
    """DropConnect: each weight is 0 with probability `rate`, and otherwise divided by 1 - rate.

    Each batch has one mask. In evaluation weights are unchanged, which is their expectation in training. (Wan and
    others fit a normal distribution to each unit's input and draw from it.) Biases are
    unchanged. Recurrent layers are refused, because they pass their weights to torch's kernels as a list that is made
    once.

    Args:
        model: The model.
        rate: The probability that a connection drops out; None: 0.5, or 0.1 in a model with an `nn.Embedding`.
        layers: Names of linear layers, convolutions, or Alrao's heads; by default all linear layers and heads.
        first: Whether the first of these is among them by default, where there are others. Without connections from the
            inputs much is lost that no other unit has.

    Raises:
        ValueError: the rate is not in [0, 1), or a layer cannot be masked.
    """

    def __init__(
        self, model: nn.Module, rate: float | None, *, layers: Iterable[str] | None = None, first: bool = True
    ) -> None:
        self.has_default_rate = rate is None
        self.rate = default_rate(model) if rate is None else check_share("rate", rate, zero=True)
        names = chosen(model, layers, FULLY_CONNECTED_LAYERS, "DropConnect")
        if layers is None and not first:
            names = names[1:] or names
        self._hooks = _DropConnectHooks(self.rate)
        super().__init__(model, names, self._hooks)

    def set_rate(self, rate: float) -> None:
        """Change the rate."""
        self.rate = self._hooks.rate = check_share("rate", rate, zero=True)


class _DropConnectHooks(Shadow):
    def __init__(self, rate: float) -> None:
        super().__init__()
        self.rate = rate

    def changed(self, layer: nn.Module, weight: Tensor) -> Tensor:
        """Return the weight with a random mask."""
        return torch.nn.functional.dropout(weight, self.rate)


class TargetedDropout(Shadowed):
    """Targeted dropout: of each unit's incoming weights, the smallest are 0 with probability `rate`.

    A unit is a row of a linear layer, or a filter of a convolution. Each batch has one mask, and its own candidates: a
    weight that grows stops being one. The other weights are not scaled up, and evaluation uses all weights.

    Args:
        model: The model.
        share: The fraction of a unit's weights that are candidates, rounded down. Weights that tie with the smallest
            non-candidate are not candidates.
        rate: The probability that a candidate drops out.
        layers: Names of linear layers, convolutions, or Alrao's heads; by default all of these.

    Raises:
        ValueError: the share or the rate is not in [0, 1), or a layer cannot be masked.
    """

    def __init__(
        self,
        model: nn.Module,
        share: float = defaults.TARGETED_DROPOUT_SHARE,
        rate: float = defaults.TARGETED_DROPOUT_RATE,
        *,
        layers: Iterable[str] | None = None,
    ) -> None:
        self.share, self.rate = check_share("share", share, zero=True), check_share("rate", rate, zero=True)
        super().__init__(
            model,
            chosen(model, layers, WEIGHT_LAYERS, "targeted dropout"),
            _TargetedDropoutHooks(self.share, self.rate),
        )


class _TargetedDropoutHooks(Shadow):
    def __init__(self, share: float, rate: float) -> None:
        super().__init__()
        self._share, self._rate = share, rate

    def changed(self, layer: nn.Module, weight: Tensor) -> Tensor:
        """Return the weight with some of each unit's smallest entries at 0."""
        if isinstance(layer, TransposedLinear):
            return self._drop_smallest(weight.T, 1).T
        return self._drop_smallest(weight, copy_axes(layer) + 1)

    def _drop_smallest(self, weight: Tensor, unit_axes: int) -> Tensor:
        sizes = weight.detach().abs().flatten(unit_axes)
        candidates = min(int(self._share * sizes.shape[-1] + 1e-9), sizes.shape[-1] - 1)  # 0.29 * 100 is below 29
        least_safe = sizes.kthvalue(candidates + 1, keepdim=True).values
        dropped = (sizes < least_safe) & (torch.rand(sizes.shape, device=sizes.device) < self._rate)
        return weight * ~dropped.view(weight.shape)
