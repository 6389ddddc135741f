"""Bias absorption: add the constant outputs of pruned units to the biases of the next layers, before the cut."""

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from structlearn.structure.plan import Plan
from structlearn.structure.residual_blocks import is_inside
from structlearn.structure.structure import Structure
from structlearn.torch_utils.example_inputs import Example, call_with_arguments, example_arguments
from structlearn.torch_utils.train_eval_modes import evaluating
from structlearn.torch_utils.transposed_linear import TransposedLinear

CONVOLUTIONS: Final = (nn.Conv1d, nn.Conv2d, nn.Conv3d)
CONSTANT_TOLERANCE: Final = 1e-6
"""An input is constant if its values differ by at most this, relative to 1 + the largest of them."""


@dataclass
class AbsorptionReport:
    """How many removed inputs were absorbed, and how many could not be.

    Attributes:
        into: The number of inputs absorbed by each changed bias or running mean.
        lost: For each weight, the number of removed nonzero inputs that could not be absorbed, because they are not
            constant, or because the layer has no bias and is not followed by a BatchNorm.
    """

    into: dict[str, int] = field(default_factory=dict)
    lost: dict[str, int] = field(default_factory=dict)


@torch.no_grad()
def absorb_into_biases(structure: Structure, plan: Plan, example: Example) -> AbsorptionReport:
    """Add the constant outputs of units that a plan removes to the biases of the next layers.

    A unit with zero incoming weights still has a constant output, which depends on its bias and activation. A unit
    after a dead switch has the activation's output for 0. Call this right before `structure.apply(plan)`: the
    model's output then stays the same after the cut. This is exact for linear and recurrent layers, and for
    convolutions wherever their window lies within the map: at a padded border the padding's zeros differ from the
    constant. For a convolution without bias, the running mean of the BatchNorm right after it changes instead (in
    training BatchNorm uses the batch's own mean).

    Args:
        structure: The model's structure.
        plan: The plan that will be applied.
        example: A batch for the model, or a tuple or dict of its arguments, on its device. Inputs count as
            constant if they are constant in this batch, so it must be large enough.

    Raises:
        ValueError: the plan does not fit the model as it is now.
    """
    structure.check(plan)
    modules = dict(structure.model.named_modules())
    leaving = removed_inputs(structure, plan)
    seen = _observe_inputs(structure.model, {name: modules[name] for name in leaving}, example)
    report = AbsorptionReport()
    for name, removed in leaving.items():
        layer, weight = modules[name], f"{name}.{_weight_name(modules[name])}"
        if name not in seen.low:
            report.lost[weight] = int(removed.sum())
            continue
        low, high = seen.low[name], seen.high[name]
        constant = high - low <= CONSTANT_TOLERANCE * (1 + high.abs())
        value = (low + high) / 2
        nonzero = removed & ~(constant & (value == 0))
        constants = torch.where(removed & constant, value, 0.0)
        bias, norm = getattr(layer, _bias_name(layer), None), seen.norms.get(name)
        if bias is not None:
            bias += _constant_response(layer, constants, switched=False)
            into = f"{name}.{_bias_name(layer)}"
        elif norm is not None:
            running = modules[norm].running_mean
            assert isinstance(running, Tensor)
            running -= _constant_response(layer, constants, switched=True)
            into = f"{norm}.running_mean"
        else:
            constant = torch.zeros_like(constant)
        if count := int((nonzero & constant).sum()):
            report.into[into] = report.into.get(into, 0) + count
        if count := int((nonzero & ~constant).sum()):
            report.lost[weight] = count
    return report


def removed_inputs(structure: Structure, plan: Plan) -> dict[str, Tensor]:
    """Return, for each layer that uses removed units, which of its inputs are removed: [inputs], bool."""
    modules = dict(structure.model.named_modules())
    gone_blocks = structure.blocks_removed_by(plan)
    found: dict[str, Tensor] = {}
    for name, keep in plan.keep.items():
        coupled = structure.sets[name]
        for place in coupled.places:
            owner, _, key = place.tensor.rpartition(".")
            if place.role != "in" or key != _weight_name(modules[owner]):
                continue
            gone = torch.ones(coupled.size + 1, dtype=torch.bool, device=place.units.device)
            gone[list(keep)] = False
            gone[-1] = False
            removed = gone[place.units.remainder(coupled.size + 1)].repeat(int(getattr(modules[owner], "groups", 1)))
            found[owner] = found[owner] | removed if owner in found else removed
    return {
        name: removed
        for name, removed in found.items()
        if removed.any() and not any(is_inside(name, each) for each in gone_blocks)
    }


@dataclass
class _InputRanges:
    """The range of each input of a layer, [inputs], and the BatchNorm that receives its output, by layer name."""

    low: dict[str, Tensor] = field(default_factory=dict)
    high: dict[str, Tensor] = field(default_factory=dict)
    norms: dict[str, str] = field(default_factory=dict)
    _outputs: list[tuple[str, Tensor]] = field(default_factory=list)

    def record_layer(
        self, name: str, layer: nn.Module, inputs: tuple[Any, ...], kwargs: dict[str, Any], output: Any
    ) -> None:
        """Record the input range and the output of a layer (a forward hook)."""
        axis = -1 - len(layer.kernel_size) if isinstance(layer, CONVOLUTIONS) else -1  # with or without a batch
        flat = layer_input(inputs, kwargs).movedim(axis, -1).flatten(0, -2)
        low, high = flat.amin(0), flat.amax(0)
        self.low[name] = torch.minimum(self.low.get(name, low), low)
        self.high[name] = torch.maximum(self.high.get(name, high), high)
        self._outputs.append((name, output))

    def record_norm(self, norm: str, _layer: nn.Module, inputs: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Record which layers' output this BatchNorm receives (a forward pre-hook)."""
        given = layer_input(inputs, kwargs)
        self.norms.update({name: norm for name, output in self._outputs if output is given})


def layer_input(inputs: tuple[Any, ...], kwargs: dict[str, Any]) -> Tensor:
    """Return the input of a torch layer, whether passed by position or by keyword."""
    given: Tensor = inputs[0] if inputs else kwargs["input"]
    return given


def _observe_inputs(model: nn.Module, layers: dict[str, nn.Module], example: Example) -> _InputRanges:
    """Run the model on the example in evaluation mode, and return the input ranges of `layers`."""
    seen, arguments = _InputRanges(), example_arguments(model, example)
    with ExitStack() as stack:
        for name, layer in layers.items():
            stack.callback(layer.register_forward_hook(partial(seen.record_layer, name), with_kwargs=True).remove)
        for name, module in model.named_modules():
            if isinstance(module, _BatchNorm) and module.running_mean is not None:
                hook = partial(seen.record_norm, name)
                stack.callback(module.register_forward_pre_hook(hook, with_kwargs=True).remove)
        stack.enter_context(evaluating(model))
        call_with_arguments(model, arguments)
    return seen


def _weight_name(layer: nn.Module) -> str:
    """Return the name of the parameter that multiplies a layer's inputs, or "" if that is not known."""
    if isinstance(layer, nn.RNNBase):
        return "weight_ih_l0" if layer.num_layers == 1 and not layer.bidirectional else ""
    return "weight" if isinstance(layer, (nn.Linear, TransposedLinear, *CONVOLUTIONS)) else ""


def _bias_name(layer: nn.Module) -> str:
    return "bias_ih_l0" if isinstance(layer, nn.RNNBase) else "bias"


def _constant_response(layer: nn.Module, constants: Tensor, *, switched: bool) -> Tensor:
    """Return a layer's output for constant inputs minus its output for zeros, away from borders: [outputs].

    The layer itself is called, so any scaling inside it is included. With `switched`, its hooks run too.
    """
    if isinstance(layer, nn.RNNBase):
        weight = layer.weight_ih_l0
        assert isinstance(weight, Tensor)
        return weight @ constants
    apply: Callable[[Tensor], Tensor] = layer if switched else layer.forward
    if not isinstance(layer, CONVOLUTIONS):
        both = apply(torch.stack([constants, torch.zeros_like(constants)]))
        return both[0] - both[1]
    sides, at = [], []
    for axis, kernel in enumerate(layer.kernel_size):
        span = layer.dilation[axis] * (kernel - 1) + 1
        same = {"same": (span - 1) // 2, "valid": 0}
        pad = same[layer.padding] if isinstance(layer.padding, str) else layer.padding[axis]
        first = -(-pad // layer.stride[axis])  # the first window that begins within the map
        at.append(first)
        sides.append(max(first * layer.stride[axis] - pad + span, pad + 1))  # reflected padding asks for more than pad
    maps = constants.view(1, -1, *[1] * len(sides)).expand(1, -1, *sides)
    outputs = apply(torch.cat([maps, torch.zeros_like(maps)]))
    for position in at:
        outputs = outputs.select(2, position)
    return outputs[0] - outputs[1]
