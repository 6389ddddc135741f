"""Folding switches into the nearest linear map, after training (ShrinkNets draft, section 3.6)."""

from collections import Counter
from collections.abc import Iterator
from typing import Final

import torch
from torch import Tensor, fx, nn
from torch.nn.modules.batchnorm import _BatchNorm

from structlearn.inspection.fx_graph import trace_graph
from structlearn.shrinknets.switch_layer import (
    HEAD_SWITCH_NAME,
    HeadSwitch,
    Switch,
    attached_switch,
    detach_head_switch,
    detach_switch,
)
from structlearn.torch_utils.attention import resize_attention
from structlearn.torch_utils.transposed_linear import TransposedLinear

LINEAR_LAYERS: Final = (nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d, TransposedLinear)
_POOLS: Final = (nn.AvgPool1d, nn.AvgPool2d, nn.AvgPool3d, nn.AdaptiveAvgPool1d, nn.AdaptiveAvgPool2d,
                 nn.AdaptiveAvgPool3d)  # fmt: skip
_DROPOUTS: Final = (nn.Dropout, nn.Dropout1d, nn.Dropout2d, nn.Dropout3d)


@torch.no_grad()
def fold(model: nn.Module) -> nn.Module:
    """Remove a model's switches in place, preserving its function up to rounding.

    A switch is multiplied into the BatchNorm, linear layer or convolution whose output it scales. If none of these
    directly precedes it, it is multiplied into the input columns of all layers that follow, as the heads' switch is.
    It never crosses a nonlinearity: a ReLU would allow that for `theta > 0`, but the ShrinkNets draft excludes it. A
    dead channel becomes zeros; to have it pruned instead, fold after the last cut.

    Raises:
        ValueError: a switch has no adjacent linear map, or that map's weights are shared. Nothing is changed.
    """
    switched = [(name, layer) for name, layer in model.named_modules() if attached_switch(layer) is not None]
    standalone = {
        name: module
        for name, module in model.named_modules()
        if isinstance(module, Switch)
        and not isinstance(module, HeadSwitch)
        and not any(module is attached_switch(layer) for _, layer in switched)
    }
    after_heads = [
        (name, layer, switch)
        for name, layer in model.named_modules()
        if isinstance(switch := getattr(layer, HEAD_SWITCH_NAME, None), HeadSwitch)
    ]
    found = _find_fold_targets(model, standalone) if standalone else {}
    shared = _shared_parameter_ids(model)
    for name, layer, *_ in [*switched, *after_heads]:
        _check_foldable(name, layer, shared)
    for name, layers in found.items():
        for layer, _ in layers:
            _check_foldable(name, layer, shared)
    for _, layer in switched:
        switch = attached_switch(layer)
        assert switch is not None
        scale_outputs(layer, switch.factor)
        detach_switch(layer)
    for name, layers in found.items():
        for layer, forward in layers:
            (scale_inputs if forward else scale_outputs)(layer, standalone[name].factor)
        model.set_submodule(name, nn.Identity())
    for _, layer, heads in after_heads:
        scale_inputs(layer, heads.factor)
        detach_head_switch(layer)
    if after_heads:
        resize_attention(model)
    return model


def scale_outputs(layer: nn.Module, factor: Tensor) -> None:
    """Scale the outputs, [outputs], of a linear layer, convolution or BatchNorm: its rows (or gamma) and bias."""
    assert isinstance(layer.weight, Tensor)
    is_transposed = isinstance(layer, TransposedLinear)
    layer.weight.mul_(factor if is_transposed else factor.view(-1, *[1] * (layer.weight.dim() - 1)))
    if isinstance(layer.bias, Tensor):
        layer.bias.mul_(factor)


def scale_inputs(layer: nn.Module, factor: Tensor) -> None:
    """Scale the inputs, [channels], of a linear layer or convolution: its columns.

    A linear layer may have several adjacent columns for each channel: the positions of a flattened map, or a head.
    """
    assert isinstance(layer.weight, Tensor)
    if isinstance(layer, TransposedLinear):
        layer.weight.mul_(factor.repeat_interleave(layer.nx // len(factor))[:, None])
        return
    if isinstance(layer, nn.Linear):
        layer.weight.mul_(factor.repeat_interleave(layer.in_features // len(factor)))
        return
    groups = int(getattr(layer, "groups", 1))
    columns = factor.view(groups, 1, -1, *[1] * (layer.weight.dim() - 2))
    layer.weight.mul_(columns.expand(-1, len(layer.weight) // groups, *[-1] * (columns.dim() - 2)).flatten(0, 1))


def _find_fold_targets(model: nn.Module, switches: dict[str, Switch]) -> dict[str, list[tuple[nn.Module, bool]]]:
    """Return, for each switch by name, the layers to fold it into, and for each layer whether into its inputs."""
    graph = trace_graph(model)
    if graph is None:
        raise ValueError(
            f"the switches {', '.join(switches)} are separate modules in a network that has no graph (its forward pass "
            f"depends on values), so that their neighbors cannot be known; place switches with shrinknets.adopt"
        )
    modules = dict(model.named_modules())
    calls = Counter(str(node.target) for node in graph.nodes if node.op == "call_module")
    found: dict[str, list[tuple[nn.Module, bool]]] = {}
    for node in graph.nodes:
        if node.op != "call_module" or (name := str(node.target)) not in switches:
            continue
        before = node.args[0]
        layer = modules.get(str(before.target)) if before.op == "call_module" else None
        if isinstance(layer, (*LINEAR_LAYERS, _BatchNorm)) and len(before.users) == 1:
            if switches[name].axis != (axis := -1 if isinstance(layer, nn.Linear | TransposedLinear) else 1):
                raise ValueError(
                    f"the switch {name} has axis={switches[name].axis}, but follows {before.target}, a "
                    f"{type(layer).__name__}: give it axis={axis}"
                )
            targets, found[name] = [before], [(layer, False)]
        else:
            targets = list(_downstream_layers(node, modules, switches[name]))
            found[name] = [(modules[str(target.target)], True) for target in targets]
        if calls[name] > 1 or any(calls[str(target.target)] > 1 for target in targets):
            raise ValueError(f"the switch {name} or a layer beside it is used more than once; it cannot be folded")
    if missing := switches.keys() - found.keys():
        raise ValueError(f"the switches {', '.join(sorted(missing))} are not used by the network; remove them")
    return found


def _downstream_layers(
    node: fx.Node, modules: dict[str, nn.Module], switch: Switch, *, flat: bool = False
) -> Iterator[fx.Node]:
    """Yield the layers that a value reaches through channel-wise linear operations only.

    After a flatten (`flat`), each channel of axis 1 has become several adjacent features.
    """
    for user in node.users:
        module = modules.get(str(user.target)) if user.op == "call_module" else None
        if isinstance(module, LINEAR_LAYERS) and _inputs_match(module, switch, flat=flat):
            yield user
        elif isinstance(module, (nn.Identity, *_DROPOUTS)) or (switch.axis == 1 and isinstance(module, _POOLS)):
            yield from _downstream_layers(user, modules, switch, flat=flat)
        elif switch.axis == 1 and _is_flatten(user, module):
            yield from _downstream_layers(user, modules, switch, flat=True)
        else:
            raise ValueError(
                f"a switch is followed by {user.name} ({type(module).__name__ if module else user.target}) and has no "
                f"linear layer, convolution or BatchNorm of its own before it; it cannot cross a non-linearity: place "
                f"it before the activation"
            )
    if not node.users:
        raise ValueError(f"nothing follows {node.name}; a switch needs a linear layer or convolution beside it")


def _is_flatten(node: fx.Node, module: nn.Module | None) -> bool:
    """Return whether a node flattens all axes from the channels' on."""
    if isinstance(module, nn.Flatten):
        return module.start_dim == 1 and module.end_dim == -1
    return node.target in {torch.flatten, "flatten"} and node.args[1:] == (1,) and not node.kwargs


def _inputs_match(layer: nn.Module, switch: Switch, *, flat: bool) -> bool:
    """Return whether the switch's channels are the layer's inputs, each with the same number of columns."""
    channels = len(switch.theta)
    if isinstance(layer, TransposedLinear):
        return not flat and switch.axis == -1 and layer.nx == channels
    if isinstance(layer, nn.Linear):
        return layer.in_features % channels == 0 if flat else switch.axis == -1 and layer.in_features == channels
    return not flat and switch.axis == 1 and int(layer.in_channels) == channels  # type: ignore[arg-type]


def _shared_parameter_ids(model: nn.Module) -> set[int]:
    """Return the ids of parameters that belong to more than one module."""
    count = Counter(id(parameter) for module in model.modules() for parameter in module.parameters(recurse=False))
    return {each for each, times in count.items() if times > 1}


def _check_foldable(name: str, layer: nn.Module, shared: set[int]) -> None:
    """Raise ValueError if a layer has no weights, or shares them with another."""
    parameters = [parameter for parameter in (layer.weight, layer.bias) if parameter is not None]
    if layer.weight is None:
        raise ValueError(f"{name}: this {type(layer).__name__} has no weights to fold a switch into (affine=False)")
    if any(id(parameter) in shared for parameter in parameters):
        raise ValueError(f"{name}: its weights serve another layer, too, so no switch can be folded into them")
