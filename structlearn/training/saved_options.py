"""A state brings its options: give a model the scalings, switches and masks of a saved training that had fewer."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from math import isclose
from typing import Any

from torch import nn
from torch.optim import Optimizer

from structlearn.arguments import method_defaults as defaults
from structlearn.methods.method import Method, Setting, unwrap_alrao
from structlearn.methods.scala import Scaled as ScalingMethod
from structlearn.methods.shrinknets import shrinknets
from structlearn.methods.sparsity import Sparsity
from structlearn.regularizers import DropConnect, Dropout, Regularizers
from structlearn.scala import Scaled, has_attention
from structlearn.scala.layer_conversion import fold
from structlearn.shrinknets.switch_layer import (
    HEAD_SWITCH_NAME,
    HeadSwitch,
    attached_switch,
    detach_head_switch,
    detach_switch,
)
from structlearn.torch_utils.attention import resize_attention
from structlearn.torch_utils.model_traits import model_traits


def methods_with_attention(methods: Sequence[Method]) -> list[str]:
    """Return the names of the methods whose option `attention` is true."""
    return [each.name for each in methods if getattr(each, "attention", False)]


def default_dropouts(regularizers: Regularizers) -> list[Dropout | DropConnect]:
    """Return the regularizers whose rate of dropout was not given."""
    dropouts = [regularizer for regularizer in regularizers.each if isinstance(regularizer, Dropout | DropConnect)]
    return [dropout for dropout in dropouts if dropout.has_default_rate]


def method_of_state(method: Method, state: Mapping[str, Any], model: nn.Module, setting: Setting) -> Method:
    """Return a method with the options of a saved training, if they give the model fewer layers or masks."""
    if isinstance(method, shrinknets) and "heads" not in (units := tuple(state["units"])):
        return replace(method, units=units) if any(isinstance(each, HeadSwitch) for each in model.modules()) else method
    if method.name in methods_with_attention([method]) and method.name not in state["attention"]:
        if isinstance(method, Sparsity) and any(isinstance(each, nn.MultiheadAttention) for each in model.modules()):
            return replace(method, attention=False)
        if isinstance(method, ScalingMethod) and has_attention(model, setting.inputs):
            return replace(method, attention=False)
    return method


def has_other_batch_norms(state: Mapping[str, Any], model: nn.Module, setting: Setting) -> bool:
    """Return whether a saved training has a BatchNorm after a layer that the scaling has left without one here."""
    prefix, weights = model_traits(model).name_prefix, state.get("model", ())
    return any(f"{prefix}{name}.1.running_mean" in weights for name in setting.without_batch_norm or ())


def convert_again(model: nn.Module, method: Method, setting: Setting) -> None:
    """Replace a model's scalings or switches with those of this method. The weights must be loaded afterwards."""
    for layer in list(model.modules()):
        if method.adds_scaling and isinstance(layer, Scaled):
            fold(layer)
        if isinstance(method, shrinknets) and attached_switch(layer) is not None:
            detach_switch(layer)
        if isinstance(method, shrinknets) and hasattr(layer, HEAD_SWITCH_NAME):
            detach_head_switch(layer)
    resize_attention(model)
    method.convert(unwrap_alrao(model), setting)


def keep_published_scaling(model: nn.Module) -> None:
    """Let a model whose loaded scalings are all those of `init_std=1` keep the published form through later cuts."""
    layers = [each for each in model.modules() if isinstance(each, Scaled) and each.weight.numel()]
    if not any(layer.adapts_to_outputs or layer.init_std == defaults.SCALED_INIT_STD for layer in layers):
        return
    # The norm of a layer's factors is inversely proportional to its `init_std`, whatever their sequence.
    saved_stds = [layer.init_std * float(layer.sigma().norm()) / float(layer.scale.norm()) for layer in layers]
    if all(isclose(std, 1, rel_tol=0.1) for std in saved_stds):
        for layer in layers:
            layer.init_std, layer.adapts_to_outputs = 1.0, False


def replace_parameters(
    optimizer: Optimizer, model: nn.Module, before: set[nn.Parameter], create: Callable[[], Optimizer] | None
) -> None:
    """Give an optimizer the present parameters of a model. It keeps its hooks, and loses its state.

    Args:
        optimizer: The optimizer.
        model: The model.
        before: The parameters that the model had.
        create: Returns a new optimizer like it. Without that, new parameters join the first group.
    """
    if create is not None:
        vars(optimizer).update({name: each for name, each in vars(create()).items() if not name.endswith("_hooks")})
        return
    optimizer.state.clear()
    now = list(model.parameters())
    for number, group in enumerate(optimizer.param_groups):
        held, gone = set(group["params"]), before - set(now)
        if number == 0 and set(now) - before:
            group["params"] = [each for each in now if each in held or each not in before]
        else:
            group["params"] = [each for each in group["params"] if each not in gone]
