"""Turn a pruned model of transformers into one that its configuration describes, for stock ``from_pretrained``.

Weights are multiplied to make up for scales that a class derives from its width.
T5 divides its last hidden state by the root of its width, and Gemma multiplies its embeddings by it. A pruned model
has kept the scale of its first width, and one that is built with the new width has another.
"""

import copy
from collections.abc import Callable, Collection
from contextlib import ExitStack, suppress
from itertools import islice, product
from typing import Any, Final

import torch
from torch import Tensor, nn

from structlearn.folding.output_equivalence import ReferenceOutputs
from structlearn.rebuild.block_deletion import without_removed_blocks
from structlearn.rebuild.config_search import matching_configs
from structlearn.rebuild.pruned_shape import all_tensors, tied_names
from structlearn.rebuild.transformers_models import (
    MASK_EMBEDDING,
    building_quietly,
    disable_hub_kernels,
    dtype_key,
    random_inputs,
)
from structlearn.structure.residual_blocks import is_removed
from structlearn.structure.uncut_sizes import was_cut
from structlearn.torch_utils.backend_precision import full_precision
from structlearn.torch_utils.example_inputs import Example, arguments_to_device, call_with_arguments, example_arguments
from structlearn.torch_utils.train_eval_modes import evaluating

MAX_CONFIGS: Final = 4
"""The configurations with the right shapes whose outputs are compared."""
MAX_FOLDS: Final = 4
TOLERANCE: Final = 1e-4
"""Largest difference that counts as rounding, relative to the largest value."""

LayerOutputs = list[tuple[nn.Module, Tensor]]


def stock_model(model: nn.Module, example: Example | None = None) -> nn.Module:
    """Return a model of the same class and with the same outputs, whose configuration has the pruned sizes.

    It is built by ``from_pretrained``, has no removed blocks, and is in evaluation mode.

    Args:
        model: A model of transformers. It is not changed; if it was never cut, it is returned.
        example: A batch for it. Outputs are also compared on random text, images or sound.

    Raises:
        ValueError: the configuration cannot describe the model; the message says why.
    """
    if not was_cut(model):
        return model
    with building_quietly(), evaluating(model), full_precision():
        references: list[ReferenceOutputs] = []
        for config in islice(matching_configs(model), MAX_CONFIGS):
            references = references or reference_outputs(model, example)
            stock = _load(model, config)
            if not references[0].matches(stock, TOLERANCE):
                with suppress(RuntimeError):  # the shapes are right, but it does not run
                    fold_constants(stock, model, references[0].outputs_of)
            if all(each.matches(stock, TOLERANCE) for each in references):
                return stock
    raise ValueError(
        "with the new sizes its class computes other outputs: a constant depends on a size or on a layer's number"
    )


def reference_outputs(model: Any, example: Example | None) -> list[ReferenceOutputs]:
    """Return the outputs of a model of transformers for random inputs and the example. Raises ValueError if none."""
    found = []
    for inputs in (random_inputs(model) or None, example):
        if inputs is not None:
            with suppress(Exception):  # a forward pass may raise any error
                arguments = arguments_to_device(example_arguments(model, inputs), model.device)
                found.append(ReferenceOutputs(model, arguments, call_with_arguments))
    if not found:
        raise ValueError("its outputs cannot be compared without a batch that it takes; give one as example")
    return found


def _load(model: Any, config: Any) -> nn.Module:
    """Return the model that ``from_pretrained`` builds from a configuration and a copy of a pruned model's weights."""
    with without_removed_blocks(model):
        state, tensors = model.state_dict(keep_vars=True), all_tensors(model)
    tied = tied_names(state)
    weights = {name: each.detach().to("cpu", copy=True) for name, each in state.items() if name not in tied}
    if masks := list(filter(MASK_EMBEDDING.search, weights)):
        with torch.device("meta"):
            new = type(model)(config).state_dict()
        weights |= {
            name: torch.zeros(new[name].shape, device="cpu") for name in masks if new[name].shape != weights[name].shape
        }
    attention = getattr(model.config, "_attn_implementation", None)
    try:
        stock = type(model).from_pretrained(
            None, config=config, state_dict=weights, attn_implementation=attention, **{dtype_key(): model.dtype}
        )
    except Exception as error:
        raise ValueError(f"from_pretrained fails with the new sizes ({error})") from error
    stock.name_or_path = stock.config.name_or_path = model.name_or_path
    if hasattr(model, "generation_config"):
        stock.generation_config = copy.deepcopy(model.generation_config)
    for name, each in all_tensors(stock).items():
        _follow(each, tensors[name])
    disable_hub_kernels(stock)
    moved: nn.Module = stock.to(model.device).eval()
    return moved


def _follow(tensor: Tensor, original: Tensor) -> None:
    """Freeze a tensor like the original, and round it like the original if a cast of the whole model has done that."""
    tensor.requires_grad_(original.requires_grad)
    if tensor.dtype != original.dtype and torch.equal(tensor.to(original), original):
        tensor.data = tensor.data.to(original.dtype)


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
