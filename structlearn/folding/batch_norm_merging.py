"""Merging of BatchNorms into the preceding layers for inference, and its inverse."""

from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.utils.fusion import fuse_conv_bn_weights, fuse_linear_bn_weights
from torch.nn.utils.parametrize import is_parametrized

from structlearn.folding.output_equivalence import FULL_PRECISION, ReferenceOutputs, is_unmodified
from structlearn.inspection.fx_graph import modules_used_once, trace_graph
from structlearn.torch_utils.restore_state import use_buffer_copies

CONVOLUTIONS: Final = (nn.Conv1d, nn.Conv2d, nn.Conv3d)
BATCH_NORMS: Final = (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d, nn.SyncBatchNorm)
TOLERANCE: Final = 1e-4
"""Largest change that merging may make, relative to the largest output."""


class MergedBatchNorm(NamedTuple):
    """The data needed to undo the merging of a BatchNorm into a layer."""

    layer: str
    """Name of the layer."""
    bias: bool
    """Whether the layer had a bias of its own."""
    eps: float
    numbers: Tensor
    """Scale, shift, running mean and running variance: (4, channels)."""


@torch.no_grad()
def merge_batch_norms(model: nn.Module, example: Tensor, merged: dict[str, MergedBatchNorm] | None = None) -> nn.Module:
    """Merge each BatchNorm, in place, into the linear layer or convolution whose output is its only input.

    In evaluation a BatchNorm scales and shifts each channel; the weight and the bias of the layer before it can do the
    same. The BatchNorm becomes an nn.Identity, so names stay. The layer gets a bias if it had none. A BatchNorm is kept
    if it comes first, if it follows an activation, a sum or a concatenation, if it has no running statistics, or if its
    layer's output or weights have other uses; if either has a hook, a parametrization, its own forward pass or weights
    in 16 bits; and if merging it changes the outputs for random inputs. All of them are kept if the forward pass
    depends on values, since the model's graph is then unknown.

    Args:
        model: The model, in evaluation mode. Its output stays the same up to rounding; it is no longer suited to
            training.
        example: A batch that the model can be called with.
        merged: If given, receives the merged BatchNorms by name; see :func:`unmerge_batch_norms`.
    """
    pairs = _find_mergeable_pairs(model, example)
    if not pairs:
        return model
    reference = ReferenceOutputs(model, example)
    if not _try_merging(model, pairs, reference, merged):
        for name, layer in pairs.items():
            _try_merging(model, {name: layer}, reference, merged)
    return model


def _find_mergeable_pairs(model: nn.Module, example: Tensor) -> dict[str, str]:
    """Return the name of the layer before each BatchNorm that the graph allows to merge, by the BatchNorm's name."""
    modules = dict(model.named_modules())
    if not any(isinstance(each, BATCH_NORMS) for each in modules.values()):
        return {}
    with use_buffer_copies(model):
        graph = trace_graph(model)
    if graph is None:
        return {}
    once, flat, pairs = modules_used_once(model, graph), _norms_with_2d_input(model, modules, example), {}
    for node in graph.nodes:
        if node.op != "call_module" or not node.args or getattr(node.args[0], "op", "") != "call_module":
            continue
        before: Any = node.args[0]
        name, layer = str(node.target), modules[str(before.target)]
        alone = {name, before.target} <= once and len(before.users) == 1
        if alone and _can_merge(layer, modules[name]) and (not isinstance(layer, nn.Linear) or name in flat):
            pairs[name] = str(before.target)
    return pairs


def _can_merge(layer: Any, norm: Any) -> bool:
    """Return whether both are unmodified torch modules, with fixed running statistics and in full precision."""
    if type(layer) not in (nn.Linear, *CONVOLUTIONS) or not isinstance(norm, BATCH_NORMS):
        return False
    plain = type(norm).forward in {each.forward for each in BATCH_NORMS} and not is_parametrized(norm)
    fixed = norm.running_mean is not None and not norm.training
    return plain and fixed and is_unmodified(layer) and is_unmodified(norm) and layer.weight.dtype in FULL_PRECISION


def _try_merging(
    model: nn.Module, pairs: Mapping[str, str], reference: ReferenceOutputs, merged: dict[str, MergedBatchNorm] | None
) -> bool:
    """Merge BatchNorms into their layers and return True; or undo it and return False if the outputs change."""
    found = {}
    with ExitStack() as undo:
        for name, layer_name in pairs.items():
            layer, norm = model.get_submodule(layer_name), model.get_submodule(name)
            undo.callback(setattr, layer, "weight", layer.weight)
            undo.callback(setattr, layer, "bias", layer.bias)
            undo.callback(model.set_submodule, name, norm)
            found[name] = _merge_pair(layer_name, layer, norm)
            model.set_submodule(name, nn.Identity().eval())
        if not reference.matches(model, TOLERANCE):
            return False
        undo.pop_all()
    if merged is not None:
        merged.update(found)
    return True


def _norms_with_2d_input(model: nn.Module, modules: Mapping[str, nn.Module], example: Tensor) -> set[str]:
    """Return the BatchNorms with input [samples, channels]; after a linear layer, others normalize another axis."""
    found: set[str] = set()

    def look(name: str, given: tuple[Any, ...]) -> None:
        if given and given[0].dim() == 2:
            found.add(name)

    hooks = [
        module.register_forward_pre_hook(lambda _, given, name=name: look(name, given))
        for name, module in modules.items()
        if isinstance(module, _BatchNorm)
    ]
    with use_buffer_copies(model):
        model(example.clone())
    for hook in hooks:
        hook.remove()
    return found


def unmerge_batch_norms(tensors: Mapping[str, Tensor], merged: Mapping[str, MergedBatchNorm]) -> dict[str, Tensor]:
    """Return a model's tensors as they were before its BatchNorms were merged, up to rounding.

    Args:
        tensors: The `state_dict()` of a model that :func:`merge_batch_norms` has changed.
        merged: The merged BatchNorms, by name. Weights of channels with the scale 0 cannot be recovered, and stay 0.
    """
    found = dict(tensors)
    for name, (layer, bias, eps, numbers) in merged.items():
        scale, shift, mean, variance = numbers
        factor = scale / (variance + eps).sqrt()
        inverse = torch.where(factor == 0, 0, 1 / factor)
        weight = found[f"{layer}.weight"]
        found[f"{layer}.weight"] = weight * inverse.view(-1, *[1] * (weight.dim() - 1))
        merged_bias = found.pop(f"{layer}.bias")
        if bias:
            found[f"{layer}.bias"] = (merged_bias - shift) * inverse + mean
        found |= {f"{name}.weight": scale, f"{name}.bias": shift}
        found |= {f"{name}.running_mean": mean, f"{name}.running_var": variance}
    return found


def _merge_pair(name: str, layer: Any, norm: Any) -> MergedBatchNorm:
    merged = fuse_linear_bn_weights if isinstance(layer, nn.Linear) else fuse_conv_bn_weights
    scale = torch.ones_like(norm.running_mean) if norm.weight is None else norm.weight
    shift = torch.zeros_like(norm.running_mean) if norm.bias is None else norm.bias
    found = MergedBatchNorm(
        name, layer.bias is not None, norm.eps, torch.stack([scale, shift, norm.running_mean, norm.running_var])
    )
    layer.weight, layer.bias = merged(
        layer.weight, layer.bias, norm.running_mean, norm.running_var, norm.eps, scale, shift
    )
    return found
