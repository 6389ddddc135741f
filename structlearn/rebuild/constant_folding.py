"""Make up for scales that a class derives from its width, by multiplying weights.

T5 divides its last hidden state by the root of its width, and Gemma multiplies its embeddings by it. A pruned model
has kept the scale of its first width, and one that is built with the new width has another.
"""

from __future__ import annotations

from contextlib import ExitStack
from itertools import product
from typing import TYPE_CHECKING, Any, Final

import torch
from torch import Tensor, nn

from structlearn.structure.residual_blocks import is_removed

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

MAX_FOLDS: Final = 4
TOLERANCE: Final = 1e-4
"""Largest difference that counts as rounding, relative to the largest value."""

LayerOutputs = list[tuple[nn.Module, Tensor]]


@torch.no_grad()
def fold_constants(model: nn.Module, original: nn.Module, run: Callable[[nn.Module], object]) -> None:
    """Scale a model's layers where that gives them the outputs of the original's. The caller verifies the result.

    The first layer whose outputs are off by a factor gets that factor. If its weight is tied, the layer before does.

    Args:
        model: The model to change.
        original: A model with the same layers and weights.
        run: Runs a model on a batch.
    """
    expected, found, scaled = _layer_outputs(original, run), _layer_outputs(model, run), set[int]()
    if [each.shape for _, each in expected] != [each.shape for _, each in found]:
        return
    for _ in range(MAX_FOLDS):
        if (index := _first_difference(found, expected, scaled)) == len(found):
            return
        own, wanted = found[index][1].double(), expected[index][1].double()
        factor = float((own * wanted).sum() / own.square().sum())
        if not _is_close(factor * own, wanted):
            return
        for layer, offset in product((index, max(index - 1, 0)), (0, 1)):  # some normalizations multiply by 1 + weight
            parameters = dict(found[layer][0].named_parameters(recurse=False))
            before = {name: each.clone() for name, each in parameters.items()}
            for name, each in parameters.items():
                each.mul_(factor).add_(offset * (factor - 1) if name == "weight" else 0)
            trial, ignored = _layer_outputs(model, run), scaled | ({layer} - {index})
            if _first_difference(trial, expected, ignored) > index:
                found, scaled = trial, ignored
                break
            for name, each in parameters.items():
                each.copy_(before[name])
        else:
            return


def _layer_outputs(model: nn.Module, run: Callable[[nn.Module], object]) -> LayerOutputs:
    """Return the outputs of the layers with weights, in the order of their calls."""
    found: LayerOutputs = []

    def keep(module: nn.Module, _: Any, output: Any) -> None:
        if isinstance(output, Tensor):
            found.append((module, output.clone()))

    with ExitStack() as stack:
        for module in model.modules():
            if list(module.parameters(recurse=False)) and not is_removed(module):
                stack.enter_context(module.register_forward_hook(keep))
        run(model)
    return found


def _first_difference(found: LayerOutputs, expected: LayerOutputs, ignored: Collection[int]) -> int:
    pairs = enumerate(zip(found, expected, strict=True))
    return next((index for index, (a, b) in pairs if index not in ignored and not _is_close(a[1], b[1])), len(found))


def _is_close(found: Tensor, expected: Tensor) -> bool:
    return not found.numel() or bool((found - expected).abs().max() <= TOLERANCE * expected.abs().max())
