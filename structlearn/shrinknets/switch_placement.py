"""Place switches on the layers of a model.

In a gated feed-forward layer, `down(act(gate(x)) * up(x))`, one switch can turn a unit off.
"""

from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.checks import check_choice
from structlearn.shrinknets.fold import LINEAR_LAYERS
from structlearn.shrinknets.switch_layer import SWITCH_INITS, HeadSwitch, Switch, attach_head_switch, attach_switch
from structlearn.structure import Structure, UnitKind
from structlearn.structure.label_tracker import find_tensors
from structlearn.torch_utils.attention import resize_attention
from structlearn.torch_utils.example_inputs import Example, call_with_arguments, place_example
from structlearn.torch_utils.model_copy import copy_model
from structlearn.torch_utils.recomputation import without_reentrant_checkpoints
from structlearn.torch_utils.restore_state import preserve_rng_state
from structlearn.torch_utils.train_eval_modes import evaluating
from structlearn.torch_utils.transposed_linear import TransposedLinear, output_axis

NORM_LAYERS: Final = (_NormBase, nn.GroupNorm)


def adopt(
    model: nn.Module,
    example: Example,
    *,
    init: str = defaults.SHRINKNETS_INIT,
    units: Sequence[UnitKind] = ("channels",),
) -> nn.Module:
    """Add switches to a model in place. Its modules and parameters keep their names.

    A switch goes after a BatchNorm and before the activation, or after a linear layer or convolution that has no
    BatchNorm. More precisely, it follows each of these layers whose output reaches the next layer (or a recurrent one)
    without passing another normalization, which would cancel the switch's scale. So a depthwise convolution's BatchNorm
    gets a switch but the BatchNorm before it does not, and in a DenseNet the BatchNorm at the start of each layer does.

    With "heads" among the `units`, each attention head gets one switch, before the projection that reads it; with
    grouped queries, a key shares it with all its queries. A gated feed-forward unit, the product of two linear layers'
    outputs, gets its switch after the later layer, if heads have switches or nothing else has.

    Some units get no switch and are never killed: the model's outputs and all other unprunable units; terms of a sum (a
    residual network keeps the width of its shortcuts); recurrent cells; and units that reach some layer by a path on
    which no switch can be placed.

    Switches start with random factors (:class:`Switch`), so the model's function changes.

    Args:
        model: Any model.
        example: A batch of inputs, or a tuple or dict of the model's arguments, on its device.
        init: "positive" (U(0, 1]), "uniform" (U(-1, 1)) or "normal" (N(0, 1)).
        units: "channels", "heads", or both.

    Raises:
        ValueError: no switch can be placed, or the model already has switches.
    """
    check_choice("init of switches", init, SWITCH_INITS)
    if any(isinstance(module, Switch) for module in model.modules()):
        raise ValueError("this network has switches already; adopt one that has none")
    modules = dict(model.named_modules())
    for kind in units:
        check_choice("kind of units with switches", kind, ("channels", "heads"))
    structure = Structure(model, example, units)
    found = find_switch_layers(model, example, structure) if "channels" in units else []
    heads = _layers_after_heads(structure)
    if "channels" in units and (heads or not found):
        found += find_gated_layers(structure, example)
    for name in found:
        layer = modules[name]
        assert isinstance(layer.weight, Tensor)
        axis = -1 if isinstance(layer, nn.Linear | TransposedLinear) else 1
        switch = Switch(layer.weight.shape[output_axis(layer)], axis=axis, init=init)
        attach_switch(layer, switch.to(layer.weight).train(layer.training))
    for name, count in heads.items():
        layer = modules[name]
        switch = HeadSwitch(count, axis=-1, init=init).to(layer.get_parameter("weight"))
        attach_head_switch(layer, switch.train(layer.training))
    if heads:
        resize_attention(model)
    if not found and not heads:
        raise ValueError(
            "there is no place for a switch in this network: it needs a hidden linear layer or convolution whose units "
            "are in no sum with others"
        )
    return model


def find_switch_layers(model: nn.Module, example: Example, structure: Structure | None = None) -> list[str]:
    """Return the names of the layers that get a switch on their output, in model order."""
    example = place_example(model, example)
    structure = structure or Structure(model, example, ["channels"])
    modules = dict(model.named_modules())
    units = _find_unit_layers(structure, modules)
    open_to, points = _eligible_sets(structure, modules), {}
    for name in _points_reaching_consumers(model, example, units.points, units.consumers):
        points[name] = units.points[name]
    while blocked := {each for name, sets in points.items() if not sets <= open_to for each in sets & open_to}:
        open_to -= blocked
    return [name for name, sets in points.items() if sets and sets <= open_to]


def _layers_after_heads(structure: Structure) -> dict[str, int]:
    """Return the linear layers whose inputs are the heads of one set, one after the other, each with their number."""
    found: dict[str, int] = {}
    for coupled in (each for each in structure.sets_on(torch.device("cpu")).values() if each.is_heads):
        readers = {place.tensor.rpartition(".")[0]: place.units for place in coupled.places if place.role == "in"}
        if all(
            isinstance(structure.model.get_submodule(name), nn.Linear | TransposedLinear)
            and units.equal(torch.arange(coupled.size, device="cpu").repeat_interleave(len(units) // coupled.size))
            for name, units in readers.items()
        ):
            found |= dict.fromkeys(readers, coupled.size)
    return found


class _UnitLayers(NamedTuple):
    """Names of the layers that output units, and of those that use them."""

    points: dict[str, set[str]]
    """Layers that a switch may follow, with the sets of their output units; "" stands for units in no set."""
    consumers: set[str]
    """Layers that use units as inputs, where the units' paths end."""


def _find_unit_layers(structure: Structure, modules: dict[str, nn.Module]) -> _UnitLayers:
    """Find the layers that output units, and those that use them."""
    given: dict[str, set[str]] = {}
    known: dict[str, int] = {}
    consumers = set()
    for name, coupled in structure.sets.items():
        for place in coupled.places:
            owner, _, key = place.tensor.rpartition(".")
            if place.role == "in":
                consumers.add(owner)
            elif (
                key == "weight"
                and place.axis == output_axis(modules[owner])
                and _outputs_units(modules[owner], place.role)
            ):
                given.setdefault(owner, set()).add(name)
                known[owner] = known.get(owner, 0) + int((place.units >= 0).sum())
    points = {}
    for name, module in modules.items():
        if (
            isinstance(module, (*LINEAR_LAYERS, *NORM_LAYERS))
            and isinstance(module.weight, Tensor)
            and not _is_depthwise(module)
        ):
            whole = known.get(name, 0) == module.weight.shape[output_axis(module)]
            points[name] = given[name] if whole else {*given.get(name, ()), ""}
    return _UnitLayers(points, consumers)


def _outputs_units(module: nn.Module, role: str) -> bool:
    return isinstance(module, NORM_LAYERS) if role == "along" else isinstance(module, LINEAR_LAYERS)


def _is_depthwise(module: nn.Module) -> bool:
    """Return whether a layer is a depthwise convolution: its channels are still the units of the layer before."""
    return isinstance(module, LINEAR_LAYERS) and 1 < int(getattr(module, "groups", 1)) == module.in_channels


def _eligible_sets(structure: Structure, modules: dict[str, nn.Module]) -> set[str]:
    """Return the sets whose units come from one linear layer or convolution, and go into plain layers only."""
    found = set()
    for name, coupled in structure.sets.items():
        producers = {place.tensor.rpartition(".")[0] for place in coupled.places if place.role == "out"}
        consumers = {place.tensor.rpartition(".")[0] for place in coupled.places if place.role == "in"}
        alone = len(producers) == 1 and all(isinstance(modules[producer], LINEAR_LAYERS) for producer in producers)
        if (
            alone
            and not coupled.is_heads
            and not any(next(modules[consumer].children(), None) for consumer in consumers)
        ):
            found.add(name)
    return found


def _points_reaching_consumers(
    model: nn.Module, example: Example, points: dict[str, set[str]], consumers: set[str]
) -> list[str]:
    """Return the points whose output reaches a consuming layer, or the model's output, without passing another point.

    The example is run with the autograd graph detached after each point. A point reaches a consumer exactly if its
    gradient is not None. Unlike torch.fx, this works with any forward pass.
    """
    modules = dict(model.named_modules())
    begun: list[tuple[str, Tensor]] = []
    arrived: list[Tensor] = []

    def begin(name: str) -> Any:
        def hook(_module: nn.Module, _inputs: Any, output: Tensor) -> Tensor:
            leaf = output.detach().requires_grad_()
            begun.append((name, leaf))
            return leaf.clone()  # what follows may work in place

        return hook

    def arrive(_module: nn.Module, inputs: tuple[Any, ...], named: dict[str, Any]) -> None:
        arrived.extend(
            each.clone() for each in (*inputs, *named.values()) if isinstance(each, Tensor) and each.requires_grad
        )

    with ExitStack() as stack:
        for name in points:
            stack.callback(modules[name].register_forward_hook(begin(name)).remove)
        for name in consumers:
            stack.callback(modules[name].register_forward_pre_hook(arrive, with_kwargs=True).remove)
        stack.enter_context(evaluating(model))
        stack.enter_context(torch.enable_grad())
        stack.enter_context(without_reentrant_checkpoints())
        model_output = call_with_arguments(model, place_example(model, example))
    ends = [*arrived, *(each for each in find_tensors(model_output) if each.requires_grad)]
    gradients = torch.autograd.grad([each.sum() for each in ends], [leaf for _, leaf in begun], allow_unused=True)
    return list(
        dict.fromkeys(name for (name, _), gradient in zip(begun, gradients, strict=True) if gradient is not None)
    )


@torch.no_grad()
def find_gated_layers(structure: Structure, example: Example) -> list[str]:
    """Return the later one of each two linear layers whose outputs are multiplied, and read by a third.

    A product is told from a sum on a copy: if that layer's output is 0 and the other's is 1, the third layer gets 0.
    """
    if not (candidates := _gated_candidates(structure)):
        return []
    trial, gets_zeros = copy_model(structure.model), dict[str, bool]()

    def check(name: str, _: nn.Module, inputs: tuple[Any, ...]) -> None:
        gets_zeros[name] = gets_zeros.get(name, True) and bool(inputs) and not inputs[0].any()

    for first, second, reader in candidates:
        trial.get_submodule(first).register_forward_hook(partial(_constant_output, 1.0))
        trial.get_submodule(second).register_forward_hook(partial(_constant_output, 0.0))
        trial.get_submodule(reader).register_forward_pre_hook(partial(check, second))
    with preserve_rng_state(trial):
        call_with_arguments(trial, place_example(structure.model, example))
    return [name for name, is_gated in gets_zeros.items() if is_gated]


def _gated_candidates(structure: Structure) -> list[tuple[str, ...]]:
    """Return the layers of each set that has just these: two that make its units and no others, and one that reads."""
    found = []
    for coupled in structure.sets.values():
        roles = {place.tensor.rpartition(".")[0]: place.role for place in coupled.places}
        if (
            not coupled.is_heads
            and list(roles.values()) == ["out", "out", "in"]
            and all(isinstance(structure.model.get_submodule(name), nn.Linear | TransposedLinear) for name in roles)
            and all(len(place.units) == coupled.size for place in coupled.places)
        ):
            found.append(tuple(roles))
    return found


def _constant_output(value: float, _layer: nn.Module, _inputs: Any, output: Tensor) -> Tensor:
    return torch.full_like(output, value)
