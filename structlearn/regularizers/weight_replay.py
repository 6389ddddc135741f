"""Puts the weights that a forward pass has used back on their layers while its backward pass runs.

Activation checkpointing calls the layers again then. Autograd runs the youngest nodes first, so it finishes one forward
pass before it reaches the outputs of the one before. Each pass thus has its own weights from its outputs on.

Rejected: hooks on the layers, which miss a weight that other code reads, as attention does with that of `out_proj`.
"""

import weakref
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import is_dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor, nn
from torch.distributions import Distribution

from structlearn.regularizers.regularizer import remove_hooks
from structlearn.torch_utils.recomputation import is_recomputing

_REPLAYED: "weakref.WeakKeyDictionary[nn.Module, weakref.ref[Tensor]]" = weakref.WeakKeyDictionary()
"""The weight that a backward pass has put on each layer."""


class WeightReplay:
    """Forward hooks on a model, some of whose layers have an attribute `weight` that shadows their parameter.

    Create it before registering the hooks that set and remove these attributes.
    """

    structural: ClassVar = False

    def __init__(self, model: nn.Module, layers: Iterable[nn.Module]) -> None:
        from torch._dynamo.eval_frame import skip_code  # slow to import

        self._layers = list(layers)
        # A graph that spans the whole call inlines the hooks, and recomputes by itself. After a graph break each hook
        # would be compiled alone, and could not tell that a checkpoint has run outside of any graph.
        skip_code(WeightReplay.before.__code__)
        skip_code(WeightReplay.after.__code__)
        model.register_forward_pre_hook(self.before)
        model.register_forward_hook(self.after)

    def remove(self, model: nn.Module) -> None:
        """Remove the hooks."""
        remove_hooks(model, self.before)
        remove_hooks(model, self.after)

    def before(self, _model: nn.Module, _inputs: Any) -> None:
        """Remove the weights of a backward pass that has failed, or that calls the whole model again."""
        if not torch.compiler.is_compiling():
            torch.compiler.disable(_remove_replayed)(self._layers)

    def after(self, _model: nn.Module, _inputs: Any, output: Any) -> None:
        """Arrange for the present weights to return when a gradient reaches the output."""
        if not torch.compiler.is_compiling() and torch.is_grad_enabled():
            torch.compiler.disable(_replay_from)(output, self._layers)


def _replay_from(output: Any, layers: list[nn.Module]) -> None:
    weights = {layer: vars(layer)["weight"] for layer in layers if "weight" in vars(layer)}
    if weights and not is_recomputing():
        outputs = [tensor for tensor in _tensors_in(output) if tensor.grad_fn is not None]
        replay = _Replay(weights)
        for tensor in outputs:
            tensor.register_hook(replay.begin)


class _Replay:
    """The weights of one forward pass."""

    def __init__(self, weights: dict[nn.Module, Tensor]) -> None:
        self._weights = weights

    def begin(self, _gradient: Tensor) -> None:
        """Set the weights until the backward pass ends."""
        with torch.enable_grad():
            replayed = {weight: _ReplayedWeight.apply([weight], *_leaves(weight)) for weight in self._weights.values()}
        for layer, weight in self._weights.items():
            vars(layer)["weight"] = replayed[weight]
            _REPLAYED[layer] = weakref.ref(replayed[weight])
        layers = list(self._weights)
        torch.autograd.Variable._execution_engine.queue_callback(lambda: _remove_replayed(layers))  # noqa: SLF001


def _remove_replayed(layers: list[nn.Module]) -> None:
    for layer in layers:
        replayed = _REPLAYED.pop(layer, None)
        if replayed is not None and vars(layer).get("weight") is replayed():
            vars(layer).pop("weight", None)


class _ReplayedWeight(torch.autograd.Function):
    """A changed weight that any number of reentrant checkpoints can differentiate: each would free its own graph."""

    @staticmethod
    def forward(ctx: Any, held: list[Tensor], *parameters: Tensor) -> Tensor:
        ctx.weight, ctx.parameters = held[0], parameters
        return held[0].detach()

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        with ExitStack() as stack:
            for parameter in ctx.parameters:  # their hooks are to run once, when the result reaches them
                if hooks := parameter._backward_hooks:  # noqa: SLF001
                    stack.callback(hooks.update, dict(hooks))
                    hooks.clear()
            return None, *torch.autograd.grad(ctx.weight, ctx.parameters, gradient, retain_graph=True)


def _leaves(weight: Tensor) -> list[Tensor]:
    """Return the parameters that a changed weight was computed from."""
    found: dict[Tensor, None] = {}
    nodes: list[Any] = [weight.grad_fn]
    while nodes:
        node = nodes.pop()
        if hasattr(node, "variable"):
            found[node.variable] = None
        elif node is not None:
            nodes.extend(child for child, _ in node.next_functions)
    return [weight] if weight.is_leaf and weight.requires_grad else list(found)


def _tensors_in(output: Any) -> Iterator[Tensor]:
    if isinstance(output, Tensor):
        yield output
    elif isinstance(output, Mapping):
        yield from _tensors_in(list(output.values()))
    elif isinstance(output, list | tuple):
        for entry in output:
            yield from _tensors_in(entry)
    elif is_dataclass(output) or isinstance(output, Distribution):
        yield from _tensors_in(getattr(output, "__dict__", None))
