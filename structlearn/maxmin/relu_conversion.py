"""Conversion of any model from ReLU to MaxMin, at equal width or with equally many parameters.

Only modules can be replaced, so activations that a forward pass calls as functions are detected.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from math import prod
from typing import Any, Final, Literal

import torch
from torch import Tensor, nn
from torch.nn.modules.conv import _ConvNd
from torch.overrides import TorchFunctionMode

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.checks import check_choice
from structlearn.inspection.fx_graph import last_layer
from structlearn.maxmin.layer_widening import widen_for_maxmin
from structlearn.maxmin.module_stack import display_name, track_module_stack
from structlearn.maxmin.parameter_matching import match_parameter_count
from structlearn.models.activations import MaxMin, gain_of
from structlearn.structure import Structure
from structlearn.structure.channel_tracing import OUTPUT_REASON
from structlearn.structure.label_tracker import find_tensors
from structlearn.structure.verify import describe_difference
from structlearn.torch_utils.example_inputs import Example, call_with_arguments, place_example
from structlearn.torch_utils.model_copy import copy_model
from structlearn.torch_utils.restore_state import preserve_rng_state, restore_modes, seed_generators
from structlearn.torch_utils.weight_count import count_weights

FUNCTIONAL_NAMES: Final[Mapping[type[nn.Module], str]] = {
    nn.ReLU: "relu",
    nn.ReLU6: "relu6",
    nn.LeakyReLU: "leaky_relu",
    nn.ELU: "elu",
    nn.SELU: "selu",
    nn.CELU: "celu",
    nn.SiLU: "silu",
    nn.GELU: "gelu",
    nn.Softplus: "softplus",
    nn.Tanh: "tanh",
    nn.Sigmoid: "sigmoid",
}
"""The names of the functions that torch has for its activations."""


class _CallbackMode(TorchFunctionMode):
    """Passes each torch function that is called to a callback."""

    def __init__(self, callback: Callable[[Any], None]) -> None:
        super().__init__()
        self.callback = callback

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.callback(func)
        return func(*args, **(kwargs or {}))


def forward_rejecting_functionals(
    model: nn.Module, arguments: tuple[Any, ...], kinds: tuple[type[nn.Module], ...], left: Sequence[str]
) -> Any:
    """Return a model's output for an example, checking that it calls none of these activations as a function.

    Args:
        model: The model, in evaluation mode.
        arguments: The arguments to call the model with.
        kinds: Activation classes.
        left: Names of modules that are allowed to call such functions.

    Raises:
        ValueError: the model calls such a function, or cannot be run.
    """
    wanted = {
        function: name
        for kind, name in FUNCTIONAL_NAMES.items()
        if issubclass(kind, kinds)
        for space in (torch, nn.functional, Tensor)
        for function in (getattr(space, name, None), getattr(space, f"{name}_", None))
        if function is not None
    }
    modules, found = dict(model.named_modules()), dict[str, str]()
    with track_module_stack(model) as module_stack:

        def record_call(function: Any) -> None:
            name = wanted.get(function) if callable(function) and getattr(function, "__hash__", None) else None
            if (
                name is not None
                and type(modules[module_stack.name]).__module__ not in _ACTIVATION_MODULES
                and module_stack.name not in left
            ):
                found.setdefault(module_stack.name, name)

        try:
            with torch.no_grad(), _CallbackMode(record_call):
                output = call_with_arguments(model, arguments)
        except Exception as error:
            raise ValueError(
                f"the network cannot be run with the example: {error}; give a batch as it takes it"
            ) from error
    for name, function in found.items():
        raise ValueError(
            f"{display_name(name)} ({type(modules[name]).__name__}) calls {function} as a function, which cannot be "
            f"replaced from outside; give it a module for that (self.act = nn.ReLU(), say), or leave it as it is: "
            f"skip=({name!r},)"
        )
    return output


_ACTIVATION_MODULES: Final = ("torch.nn.modules.activation", "structlearn.models.activations")
"""The Python modules that define activation classes, which may call their own functional forms."""


@torch.no_grad()
def reinitialize_weights(model: nn.Module, structure: Structure) -> None:
    """Give all layers new initial weights, as :mod:`structlearn.models` does, from torch's global generator.

    The weights of linear layers and convolutions are normal with deviation gain / sqrt(fan_in), and their biases are
    zero. The gain is that of MaxMin, which equals ReLU's: each of its two parts has half of the second moment, and
    there are twice as many channels. Output layers and all other layers of torch's start as torch initializes them.
    Parameters without a layer stay as they are.
    """
    output_layers = {name for name, why in structure.fixed.items() if why == OUTPUT_REASON}
    output_layers.add(last_layer(model, (nn.Linear, _ConvNd)) or "")
    factor = gain_of(MaxMin())
    for name, module in model.named_modules():
        parameter_names = {key for key, _ in module.named_parameters(recurse=False)}
        if isinstance(module, nn.Linear | _ConvNd) and "weight" in parameter_names and name not in output_layers:
            fan_in = module.weight[0].numel()
            if isinstance(module, _ConvNd) and module.transposed:
                fan_in = module.in_channels // module.groups * prod(module.kernel_size)
            nn.init.normal_(module.weight, std=factor / fan_in**0.5)
            if module.bias is not None:
                nn.init.zeros_(module.bias)
        elif parameter_names and (
            reset := getattr(module, "reset_parameters", getattr(module, "_reset_parameters", None))
        ):
            reset()


@dataclass(frozen=True)
class Conversion:
    """A model that was converted to MaxMin.

    Attributes:
        model: The new model.
        activations: The names of the activations that are now MaxMin.
        parameters_before: The number of parameters before.
        parameters: The number of parameters now.
        factor: The factor on the widths of the hidden layers; 1 if they are unchanged.
    """

    model: nn.Module
    activations: tuple[str, ...]
    parameters_before: int
    parameters: int
    factor: float


def convert(
    model: nn.Module,
    example: Example,
    *,
    keep: Literal["width", "parameters"] = defaults.MAXMIN_KEEP,
    activations: tuple[type[nn.Module], ...] = (nn.ReLU,),
    skip: Collection[str] = (),
    hold: Sequence[str] = (),
    draw: bool | None = None,
) -> Conversion:
    """Return a copy of a model with MaxMin, `concat(relu(x), relu(-x))`, for each ReLU (Blot 2018, chapter 3).

    Layers that take a MaxMin's channels are widened to twice as many: linear layers, also after a flatten,
    convolutions, and BatchNorms. A depthwise convolution returns twice as many, too. An example is traced to find these
    layers, so this works for any forward pass whose activations are modules.

    At equal width the model's output stays the same, up to rounding, since the weights of new channels are zero (Blot
    2018, section 3.3.4). They still learn, because their inputs are not zero. This is for models that have been
    trained. To train from the start, as Blot does, give `draw=True`: MaxMin and ReLU then start alike.

    Args:
        model: The model. It is not changed.
        example: A batch for the model, or a tuple or dict of its arguments, on its device.
        keep: What stays equal: "width", the number of units in each layer; or "parameters", their total number (Blot
            2018, table 3.1). With "parameters" all hidden widths are multiplied by one factor, and the layers get new
            initial weights. The difference that is left is at most half of the parameters of one unit in some layer.
        activations: The classes of modules to replace. The model's function can stay the same only for ReLU; with
            others all layers get new initial weights.
        skip: Names of modules that stay as they are, with all their submodules.
        hold: For "parameters": layers that keep their widths. Blot varies the numbers of convolutional filters, and
            keeps the numbers of units in hidden linear layers.
        draw: Whether all layers get new initial weights
            (:func:`structlearn.maxmin.relu_conversion.reinitialize_weights`); by default only if the function cannot
            stay the same.

    Raises:
        ValueError: there is nothing to replace; an activation is called as a function; new channels reach something
            that cannot be widened, such as the identity shortcut of a ResNet; there are no such widths.
    """
    check_choice("keep", keep, ("width", "parameters"))
    if keep == "width" and hold:
        raise ValueError(f"hold={tuple(hold)!r} is for keep='parameters': at equal width all layers keep theirs")
    same = activations == (nn.ReLU,)
    if draw is None:
        draw = keep == "parameters" or not same
    elif not draw and (keep == "parameters" or not same):
        why = "with other widths" if keep == "parameters" else "of activations other than nn.ReLU"
        raise ValueError(f"draw=False keeps the network's function, but {why} it cannot stay; leave draw out")
    arguments = place_example(model, example)
    _check_no_regularizers(model)
    trial = copy_model(model)
    names = _find_activations(trial, activations, skip)
    left = [name for name, _ in trial.named_modules() if _is_inside(name, skip)]
    before = _call_seeded(forward_rejecting_functionals, trial, arguments, activations, left)
    _replace_activations(trial, names)
    after = _call_seeded(widen_for_maxmin, trial, arguments, names)
    _check_outputs(find_tensors(before), find_tensors(after), function=same)
    factor, count = 1.0, _count_parameters(model)
    if draw or keep == "parameters":
        structure = Structure(trial, example, ["channels"])
        if keep == "parameters":
            plan, factor = match_parameter_count(structure, count, hold)
            structure.apply(plan)
        reinitialize_weights(trial, structure)
    modes = {name: module.training for name, module in model.named_modules()}
    restore_modes({module: modes[name] for name, module in trial.named_modules()})
    return Conversion(trial, tuple(names), count, _count_parameters(trial), factor)


def _check_no_regularizers(model: nn.Module) -> None:
    """Raise ValueError if regularizers are attached to the model, because their state has its current sizes."""
    for module in model.modules():
        for hook in [*module._forward_pre_hooks.values(), *module._forward_hooks.values()]:  # noqa: SLF001
            owner = getattr(hook, "__self__", hook)
            where = getattr(owner, "__module__", "")
            if where.startswith("structlearn.regularizers"):
                raise ValueError(
                    "regularizers are attached to this network, and MaxMin changes its sizes; convert it first, then "
                    "attach them"
                )


def _find_activations(model: nn.Module, activations: tuple[type[nn.Module], ...], skip: Collection[str]) -> list[str]:
    """Return the names of the activations to replace by MaxMin."""
    modules = dict(model.named_modules())
    for name in skip:
        check_choice("module to skip", name, modules)
    found = [name for name, module in modules.items() if name and isinstance(module, activations)]
    found = [name for name in found if not _is_inside(name, skip)]
    if not found:
        kinds = ", ".join(f"nn.{kind.__name__}" for kind in activations)
        raise ValueError(
            f"the network has no activation to replace: no module in it is one of {kinds}; name those that it has: "
            f"activations=(nn.GELU,), say"
        )
    return found


def _is_inside(name: str, wholes: Collection[str]) -> bool:
    return any(name == whole or (whole and name.startswith(f"{whole}.")) for whole in wholes)


def _replace_activations(model: nn.Module, names: Sequence[str]) -> None:
    """Replace modules by MaxMin, wherever they are held."""
    new = {id(model.get_submodule(name)): MaxMin() for name in names}
    for parent in list(model.modules()):
        for key, child in parent._modules.items():  # noqa: SLF001  only this lists a module twice that is held twice
            if id(child) in new:
                setattr(parent, key, new[id(child)].eval())


def _call_seeded(function: Any, model: nn.Module, arguments: tuple[Any, ...], *more: Any) -> Any:
    """Call a function with a fixed seed, and restore the random state afterwards."""
    with preserve_rng_state(model):
        seed_generators(model, 0)
        return function(model, arguments, *more)


def _check_outputs(before: list[Tensor], after: list[Tensor], *, function: bool) -> None:
    """Raise ValueError if the output has another shape or, with `function`, other values."""
    for one, other in zip(before, after, strict=True):
        if one.shape != other.shape:
            raise ValueError(
                f"the network's output, of shape {tuple(one.shape)}, has the shape {tuple(other.shape)} with MaxMin: "
                f"it comes from an activation; leave that one as it is: skip=(its name,)"
            )
        if function and describe_difference([one], [other]):
            raise ValueError(
                "with MaxMin and zeros for all new weights the network's output changes: its forward pass depends on "
                "its channels in a way that cannot be traced (hard-coded sizes, slices by index); take sizes from "
                "tensors there, or leave activations as they are: skip=(their names,)"
            )


def _count_parameters(model: nn.Module) -> int:
    return count_weights(model.parameters())
