"""Affine rescaling of a model's outputs, folded into its last layer where possible."""

from typing import Any, Final

import torch
from torch import Tensor, fx, nn

from structlearn.folding.output_equivalence import FULL_PRECISION, is_unmodified
from structlearn.inspection.fx_graph import modules_used_once, trace_graph
from structlearn.torch_utils.model_outputs import find_logits, with_logits
from structlearn.torch_utils.restore_state import use_buffer_copies

FOLDABLE_LAYERS: Final = (nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d)


def rescale_outputs(model: nn.Module, scale: Tensor, shift: Tensor) -> None:
    """Make a model return `scale * output + shift`, in place.

    The map is folded into the last layer if the output comes directly from a linear layer or a convolution with a bias.
    Otherwise, as after an activation, a forward hook applies it, and the model gets two buffers.

    Args:
        model: The model.
        scale: Factor that broadcasts to one sample's output: (D,) for each output, (C, 1, 1) for each channel of a
            feature map, or a single number.
        shift: Offset, of the same shape.
    """
    if not fold_into_last_layer(model, scale, shift):
        rescale_by_hook(model, scale, shift)


def rescale_by_hook(model: nn.Module, scale: Tensor, shift: Tensor) -> None:
    """Apply :func:`rescale_outputs` without changing a layer: by a hook and two buffers, in float32 at least."""
    like = next(model.parameters(), torch.zeros((), device="cpu"))
    dtype = torch.promote_types(like.dtype.to_real(), torch.float32)
    model.register_buffer("answer_scale", scale.to(like.device, dtype))
    model.register_buffer("answer_shift", shift.to(like.device, dtype))
    model.register_forward_hook(_scaled)


def copy_rescaling(source: nn.Module, target: nn.Module) -> None:
    """Rescale the outputs of `target` in place, if :func:`rescale_by_hook` has rescaled those of `source`."""
    if hasattr(source, "answer_scale"):
        rescale_outputs(target, source.get_buffer("answer_scale"), source.get_buffer("answer_shift"))


def _scaled(model: Any, _: Any, output: Any) -> Any:
    return with_logits(output, find_logits(output) * model.answer_scale + model.answer_shift)


@torch.no_grad()
def fold_into_last_layer(model: nn.Module, scale: Tensor, shift: Tensor) -> bool:
    """Fold the map of :func:`rescale_outputs` into the last layer, or return False if that is impossible."""
    name = find_last_linear(model)
    if name is None:
        return False
    layer: Any = model.get_submodule(name)
    elsewhere = scale.numel() > 1 and scale.dim() != layer.weight.dim() - 1  # the numbers are for another axis
    if elsewhere or layer.bias is None or layer.weight.dtype not in FULL_PRECISION:
        return False
    scale, shift = (each.to(layer.weight.device).double().flatten() for each in (scale, shift))
    layer.weight.copy_(layer.weight * scale.view(-1, *[1] * (layer.weight.dim() - 1)))
    layer.bias.copy_(layer.bias * scale + shift)
    return True


def find_last_linear(model: nn.Module) -> str | None:
    """Return the name of the linear layer or convolution that produces the model's output, or None.

    The layer must be one of torch's own, without hooks, and its weights must have no other use.
    """
    with use_buffer_copies(model):
        graph, modules = trace_graph(model), dict(model.named_modules())
    if graph is None or not is_unmodified(model):
        return None
    (node,) = [node for node in graph.nodes if node.op == "output"]
    source: Any = node.args[0]
    while _is_call_of(source, modules, (nn.Identity,)) and len(source.users) == 1 and source.args:
        source = source.args[0]
    if not _is_call_of(source, modules, FOLDABLE_LAYERS) or len(source.users) > 1:
        return None
    return str(source.target) if source.target in modules_used_once(model, graph) else None


def _is_call_of(node: fx.Node | Any, modules: dict[str, nn.Module], kinds: tuple[type[nn.Module], ...]) -> bool:
    """Return whether a node of the graph is the call of a module of exactly these kinds, without hooks."""
    module = modules[str(node.target)] if getattr(node, "op", "") == "call_module" else None
    return module is not None and type(module) in kinds and is_unmodified(module)
