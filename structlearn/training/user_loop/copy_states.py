"""Hooks with which a script's copy of a model saves and loads pruned weights, whatever shape it has at the time."""

import weakref
from collections.abc import Callable
from typing import Any

from torch import nn

from structlearn.rebuild.pruned_shape import PrunedShape
from structlearn.rebuild.pruned_state import METADATA_KEY, describe_state, resize_model
from structlearn.torch_utils.model_hooks import EagerHook


def attach_state_hooks(
    copy: nn.Module, model: nn.Module, may_resize: Callable[[nn.Module], bool] = lambda _: True
) -> None:
    """Let a copy describe its cuts in the metadata of its state dict, and take the shape of the one that it loads.

    A state dict without that metadata, as from safetensors, must have the shapes that the model has by then.
    """
    reference = weakref.ref(model)

    def before_load(module: nn.Module, state: dict[str, Any], prefix: str, metadata: dict[str, Any], *_: Any) -> None:
        given = {name.removeprefix(prefix): value for name, value in state.items() if name.startswith(prefix)}
        if _has_shapes(module, given):
            return
        cuts, original = metadata.get(METADATA_KEY, {}), reference()
        if "shape" not in cuts and original is not None and _has_shapes(original, given):
            cuts = describe_state(original)
        if "shape" in cuts and may_resize(module):
            resize_model(module, PrunedShape(**cuts["shape"]), cuts["buffers"] | given)

    copy.register_load_state_dict_pre_hook(EagerHook(before_load))
    copy.register_state_dict_post_hook(EagerHook(_describe_cuts))


def _has_shapes(module: nn.Module, state: dict[str, Any]) -> bool:
    return all(state.get(name, own).shape == own.shape for name, own in module.named_parameters())


def _describe_cuts(module: nn.Module, _state: Any, _prefix: str, metadata: dict[str, Any]) -> None:
    if METADATA_KEY not in metadata:
        cuts = describe_state(module)
        if cuts:
            metadata[METADATA_KEY] = cuts
