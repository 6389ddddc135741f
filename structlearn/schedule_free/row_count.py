"""How many rows (samples, tokens or pixels) a model's weight matrices multiply in one optimizer step."""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import torch
from torch import Tensor, nn
from torch.nn.utils import parametrize

from structlearn.torch_utils.model_hooks import EagerHook, Handle, ModelHooks
from structlearn.torch_utils.shards import is_sharded

if TYPE_CHECKING:
    from structlearn.interfaces.process_group import Collectives

UNKNOWN_ROWS: Final = 1024.0
"""Assumed for a compiled or scripted model, whose layers cannot be watched. Such models rarely have tiny batches."""


def own_matrices(layer: nn.Module) -> list[nn.Parameter]:
    """Return the weight matrices and kernels that a layer holds itself. An embedding table is none."""
    if isinstance(layer, nn.Embedding | nn.EmbeddingBag):
        return []
    return [weight for weight in layer.parameters(recurse=False) if weight.dim() > 1 and weight.is_floating_point()]


def _applied_matrices(layer: nn.Module) -> list[nn.Parameter]:
    """Return the matrices that a layer applies to its input. A parametrization holds them for its layer."""
    if isinstance(layer, parametrize.ParametrizationList):
        return []
    holders = [layer]
    if parametrize.is_parametrized(layer):
        holders += layer.get_submodule("parametrizations").children()
    return [weight for holder in holders for weight in own_matrices(holder)]


class RowCounter(ModelHooks):
    """Counts in the backward pass, so accumulated batches add up, and evaluations and recomputations do not count."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__(model)
        self._rows: Counter[nn.Module] = Counter()
        self._shards = {layer: list(filter(is_sharded, _applied_matrices(layer))) for layer in model.modules()}
        """These hold the gradients, while a layer computes with what FSDP has gathered."""

    def _register(self) -> list[Handle]:
        hook = EagerHook(self._after_call, self._is_needed)
        layers = [layer for layer in self._model.modules() if not isinstance(layer, torch.jit.ScriptModule)]
        return [layer.register_forward_hook(hook) for layer in layers if _applied_matrices(layer)]

    def _is_needed(self) -> bool:
        if torch.compiler.is_compiling() or torch.jit.is_tracing():  # type: ignore[attr-defined, no-untyped-call]
            return False
        return self.is_active and torch.is_grad_enabled()

    def _after_call(self, layer: nn.Module, _inputs: Any, output: Any) -> None:
        while isinstance(output, tuple) and output:  # attention, recurrent layers, packed sequences
            output = output[0]
        if not isinstance(output, Tensor) or not output.requires_grad or output.is_nested or not output.dim():
            return
        matrices = self._shards.get(layer) or _applied_matrices(layer)
        leaves = [weight for weight in matrices if weight.is_leaf]  # functional_call gives it others
        if leaves and all(weight.grad is None for weight in leaves):  # earlier gradients were discarded
            del self._rows[layer]
        width = getattr(layer, "out_channels", output.shape[-1])
        if isinstance(width, int) and width > 0:
            output.register_hook(partial(self._add, layer, output.numel() // width))

    def _add(self, layer: nn.Module, rows: int, _gradient: Tensor) -> None:
        self._rows[layer] += rows

    def finish(self, ranks: Collectives) -> float:
        """Stop counting, and return the rows of the average weight, summed over the ranks. Collective."""
        if self._rows:
            self.remove()
        else:  # removing the hooks now would make torch.compile compile the model again
            self._is_attached = False
        weights = {layer: sum(map(torch.numel, _applied_matrices(layer))) for layer in self._rows}
        products = sum(self._rows[layer] * count for layer, count in weights.items())
        self._rows.clear()
        return float(sum(ranks.gather(products / sum(weights.values()) if products else UNKNOWN_ROWS)))
