"""The contribution of linear layers to a kernel, computed without their Jacobians.

The gradient of a linear layer's weights is the outer product of its input a and the gradient d at its output. So the
layer adds (a a' + 1) * (d d'), which takes inputs + outputs operations for a pair of samples, not inputs * outputs.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from structlearn.kernel.per_sample_function import MAX_BATCH_SIZE, PerSampleFunction
from structlearn.sparse.prunable_layers import MASK_ATTRIBUTE

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

Calls = dict[nn.Linear, list[tuple[Tensor, Tensor]]]
"""Input and output of each call of linear layers."""


def find_fast_path_layers(function: PerSampleFunction, sets: Sequence[Tensor]) -> list[nn.Linear]:
    """Return the linear layers that the formula holds for.

    Such a layer is dense, is called once with a row for each sample in their order, and shares no parameter.
    """
    layers = [
        each
        for each in function.network.modules()
        if type(each) is nn.Linear and "forward" not in vars(each) and isinstance(each.weight, nn.Parameter)
        if isinstance(each.bias, nn.Parameter | None)
        and trainable_parameters(each)
        and MASK_ATTRIBUTE not in vars(each)
    ]
    for batch in (batch for inputs in sets for batch in inputs.split(MAX_BATCH_SIZE)):
        if not layers:
            break
        prediction, calls = _forward_with_hooks(function, layers, batch)
        uses = _count_parameter_uses(prediction)
        layers = [
            each
            for each in layers
            if [given.shape[:-1] for given, _ in calls[each]] == [(len(batch),)]
            and all(uses[parameter] == 1 for parameter in trainable_parameters(each))
        ]
        layers = _keep_rowwise_layers(prediction, {each: calls[each][0][1] for each in layers})
    return layers


def trainable_parameters(layer: nn.Linear) -> list[Tensor]:
    """Return a layer's weight and bias, unless they are frozen."""
    return [each for each in (layer.weight, layer.bias) if each is not None and each.requires_grad]


def add_linear_layer_terms(
    kernel: Tensor,
    function: PerSampleFunction,
    layers: Sequence[nn.Linear],
    sets: Sequence[Tensor],
    outputs: Sequence[int],
) -> None:
    """Add the contribution of fast-path layers to a kernel (samples, outputs, other samples, outputs)."""
    factors = [_inputs_and_output_grads(function, layers, inputs, outputs) for inputs in sets]
    for layer, (given, back), (other_given, other_back) in zip(layers, factors[0], factors[-1], strict=True):
        inner = given @ other_given.T * layer.weight.requires_grad
        inner += layer.bias is not None and layer.bias.requires_grad
        kernel += torch.tensordot(back, other_back, ([2], [2])).mul_(inner[:, None, :, None])


def _inputs_and_output_grads(
    function: PerSampleFunction, layers: Sequence[nn.Linear], inputs: Tensor, outputs: Sequence[int]
) -> list[tuple[Tensor, Tensor]]:
    """Return each layer's inputs (samples, inputs), and the gradients at its units (samples, outputs, units)."""
    batches = []
    for batch in inputs.split(MAX_BATCH_SIZE):
        prediction, calls = _forward_with_hooks(function, layers, batch)
        given, made = zip(*(calls[each][0] for each in layers), strict=True)
        back = [torch.autograd.grad(prediction[:, output].sum(), made, retain_graph=True) for output in outputs]
        batches.append([(each, torch.stack(rows, 1)) for each, *rows in zip(given, *back, strict=True)])
    return [
        (
            torch.cat([given for given, _ in parts]).to(function.device, function.dtype),
            torch.cat([back for _, back in parts]).to(function.device, function.dtype),
        )
        for parts in zip(*batches, strict=True)
    ]


def _forward_with_hooks(
    function: PerSampleFunction, layers: Iterable[nn.Linear], batch: Tensor
) -> tuple[Tensor, Calls]:
    calls: Calls = defaultdict(list)

    def note(layer: Any, given: tuple[Tensor, ...], named: dict[str, Tensor], output: Tensor) -> Tensor:
        calls[layer].append(((given[0] if given else named["input"]).detach(), output))
        return output.clone()  # the next layer may work in place

    hooks = [each.register_forward_hook(note, with_kwargs=True, prepend=True) for each in layers]
    prediction = function(batch)
    for hook in hooks:
        hook.remove()
    return prediction, calls


def _count_parameter_uses(prediction: Tensor) -> Counter[Tensor]:
    """Count each parameter's uses in the autograd graph of a prediction."""
    uses: Counter[Tensor] = Counter()
    waiting: list[Any] = [prediction.grad_fn]
    seen = set()
    while waiting:
        for node, _ in getattr(waiting.pop(), "next_functions", ()):
            if hasattr(node, "variable"):
                uses[node.variable] += 1
            elif node not in seen:
                seen.add(node)
                waiting.append(node)
    return uses


def _keep_rowwise_layers(prediction: Tensor, made: dict[nn.Linear, Tensor]) -> list[nn.Linear]:
    """Return the layers whose row i belongs to sample i: scaling a sample's gradient must scale only that row."""
    made = {layer: output for layer, output in made.items() if output.requires_grad}
    if not made:
        return []
    direction = (
        torch.arange(1, prediction.numel() + 1, device=prediction.device).sin().view(prediction.shape).to(prediction)
    )
    factors = torch.linspace(1, 2, len(prediction), device="cpu").to(prediction).unsqueeze(1)
    plain, scaled = (
        torch.autograd.grad(prediction, list(made.values()), each, retain_graph=True, allow_unused=True)
        for each in (direction, factors * direction)
    )
    return [
        layer
        for layer, one, other in zip(made, plain, scaled, strict=True)
        if one is not None and (factors.to(one) * one - other).norm() <= 1e-4 * other.norm()
    ]
