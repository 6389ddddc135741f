"""How many rows (samples, tokens or pixels) a model's weight matrices multiply in one optimizer step.

For a linear probe it also measures the norm of these rows, for which the first step waits for the device.
"""

import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from statistics import fmean
from typing import TYPE_CHECKING, Any, Final

import torch
from torch import Tensor, nn
from torch.autograd.function import FunctionCtx
from torch.nn.utils import parametrize

from structlearn.interfaces.process_group import Collectives
from structlearn.torch_utils.model_hooks import EagerHook, Handle, ModelHooks
from structlearn.torch_utils.shards import is_sharded

if TYPE_CHECKING:
    from torch.autograd.graph import Node

UNKNOWN_ROWS: Final = 1024.0
"""Assumed where no layer can be watched: for bare parameters, or a model that the user compiles."""


def own_matrices(layer: nn.Module) -> list[nn.Parameter]:
    """Return the weight matrices and kernels that a layer holds itself. An embedding table is none."""
    if isinstance(layer, nn.Embedding | nn.EmbeddingBag):
        return []
    return [weight for weight in layer.parameters(recurse=False) if weight.dim() > 1 and weight.is_floating_point()]


def linear_probe(model: nn.Module) -> nn.Linear | None:
    """Return the linear layer that holds a model's only trainable matrix or table, if there is such a layer."""
    found = None
    for layer in model.modules():
        if any(weight.requires_grad and weight.dim() > 1 for weight in layer.parameters(recurse=False)):
            if found is not None or not isinstance(layer, nn.Linear):
                return None
            found = layer
    return found


def _applied_matrices(layer: nn.Module) -> list[nn.Parameter]:
    """Return the matrices that a layer applies to its input. A parametrization holds them for its layer."""
    if isinstance(layer, parametrize.ParametrizationList):
        return []
    holders = [layer]
    if parametrize.is_parametrized(layer):
        holders += layer.get_submodule("parametrizations").children()
    return [weight for holder in holders for weight in own_matrices(holder)]


def _graph_nodes(result: Tensor) -> "set[Node]":
    """Return the nodes that a backward pass from a tensor would visit."""
    found: set[Node] = set()
    pending = [result.grad_fn]
    while pending:
        node = pending.pop()
        if node is not None and node not in found:
            found.add(node)
            pending.extend(following for following, _ in node.next_functions)
    return found


def _refuse_backward(_dropped: None) -> Tensor:
    raise RuntimeError("this pass keeps no activations")


@dataclass
class _Trial:
    """The calls of layers in a forward pass that gets no backward pass."""

    counts: "list[tuple[Node | None, Callable[[], None]]]" = field(default_factory=list)
    """For each call, the node of its output, and the function that counts it."""
    has_untracked_calls: bool = False


class RowCounter(ModelHooks):
    """Counts in the backward pass, so accumulated batches add up, and evaluations and recomputations do not count."""

    _trial: _Trial | None = None

    def __init__(self, model: nn.Module) -> None:
        super().__init__(model)
        self._rows: Counter[nn.Module] = Counter()
        self._shards = {layer: list(filter(is_sharded, _applied_matrices(layer))) for layer in model.modules()}
        """These hold the gradients, while a layer computes with what FSDP has gathered."""
        self._squares: dict[nn.Module, Tensor] = {}
        """The sum of the squared inputs of a linear probe."""
        self.input_norm = 0.0
        """After :meth:`finish`, the root mean square norm of a linear probe's input rows; 0 for other models."""
        self.is_assumed = False
        """After :meth:`finish`, whether any rank has counted nothing, and taken :data:`UNKNOWN_ROWS`."""

    def _register(self) -> list[Handle]:
        hook = EagerHook(self._after_call, self._is_needed)
        return [layer.register_forward_hook(hook) for layer in self._model.modules() if _applied_matrices(layer)]

    def _is_needed(self) -> bool:
        if torch.compiler.is_compiling() or torch.jit.is_tracing():  # type: ignore[attr-defined, no-untyped-call]
            return False
        return self.is_active and (torch.is_grad_enabled() or self._trial is not None)

    def _after_call(self, layer: nn.Module, inputs: Any, output: Any) -> None:
        if self._trial is not None and not torch.is_grad_enabled():
            self._trial.has_untracked_calls = True
            return
        while isinstance(output, tuple) and output:  # attention, recurrent layers, packed sequences
            output = output[0]
        if not isinstance(output, Tensor) or not output.requires_grad or output.is_nested or not output.dim():
            return
        matrices = self._shards.get(layer) or _applied_matrices(layer)
        leaves = [weight for weight in matrices if weight.is_leaf]  # functional_call gives it others
        if leaves and all(weight.grad is None for weight in leaves):  # earlier gradients were discarded
            del self._rows[layer]
            self._squares.pop(layer, None)
        width = getattr(layer, "out_channels", output.shape[-1])
        if isinstance(width, int) and width > 0:
            count = partial(self._add, layer, output.numel() // width, self._squared_inputs(layer, inputs))
            if self._trial is None:
                output.register_hook(count)
            else:
                self._trial.counts.append((output.grad_fn, count))

    def count_in_trial(self, forward: Callable[[], Tensor]) -> bool:
        """Count what a backward pass from the result of `forward` would count, but keep no activations for one.

        Returns:
            Whether that has worked. The hooks are then removed. Otherwise they stay, to count in the real pass.
        """
        self._trial = trial = _Trial()
        try:
            with torch.autograd.graph.saved_tensors_hooks(lambda _: None, _refuse_backward):
                nodes = _graph_nodes(forward())
        except Exception:  # noqa: BLE001 - it may take gradients itself; any other error comes again in the real pass
            return False
        finally:
            self._trial = None
        if trial.has_untracked_calls and any(issubclass(type(node), FunctionCtx) for node in nodes):
            return False  # a reentrant checkpoint builds the graph of its layers only in the backward pass
        for node, count in trial.counts:
            if node in nodes:
                count()
        self.remove()
        return True

    def _squared_inputs(self, layer: nn.Module, inputs: tuple[Any, ...]) -> Tensor | None:
        if not inputs or layer is not linear_probe(self._model) or inputs[0].layout != torch.strided:
            return None
        squares: Tensor = inputs[0].detach().float().square().sum()
        return squares

    def _add(self, layer: nn.Module, rows: int, squares: Tensor | None, _gradient: Tensor | None = None) -> None:
        self._rows[layer] += rows
        if squares is not None:
            self._squares[layer] = squares + self._squares.get(layer, 0.0)

    def finish(self, ranks: Collectives) -> float:
        """Stop counting, and return the rows of the average weight, summed over the ranks. Collective."""
        if self._rows:
            self.remove()
        else:  # removing the hooks now would make torch.compile compile the model again
            self._is_attached = False
        weights = {layer: sum(map(torch.numel, _applied_matrices(layer))) for layer in self._rows}
        products = sum(self._rows[layer] * count for layer, count in weights.items())
        rows = products / sum(weights.values()) if products else 0.0
        mean_square = sum(float(squares) / max(1, self._rows[layer]) for layer, squares in self._squares.items())
        self._rows.clear()
        self._squares.clear()
        of_ranks = ranks.all_gather([rows, mean_square if math.isfinite(mean_square) else 0.0])
        self.input_norm = math.sqrt(fmean(square for _, square in of_ranks))
        self.is_assumed = not all(count for count, _ in of_ranks)
        return float(sum(count or UNKNOWN_ROWS for count, _ in of_ranks))
