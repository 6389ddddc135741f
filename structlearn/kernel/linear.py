"""The contribution of linear layers to a kernel, computed without their Jacobians.

The gradient of a linear layer's weights is the outer product of its input a and the gradient d at its output. So the
layer adds (a a' + 1) * (d d'), which takes inputs + outputs operations for a pair of samples, not inputs * outputs.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from structlearn.kernel.function import BATCH, Function
from structlearn.sparse.layers import MASK

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

Calls = dict[nn.Linear, list[tuple[Tensor, Tensor]]]
"""Input and output of each call of linear layers."""


def plain_layers(function: Function, sets: Sequence[Tensor]) -> list[nn.Linear]:
    """Return the linear layers that the formula holds for.

    Such a layer is dense, is called once with a row for each sample in their order, and shares no parameter.
    """
    layers = [
        each
        for each in function.network.modules()
        if type(each) is nn.Linear and "forward" not in vars(each) and isinstance(each.weight, nn.Parameter)
        if isinstance(each.bias, nn.Parameter | None) and trained(each) and MASK not in vars(each)
    ]
    for batch in (batch for inputs in sets for batch in inputs.split(BATCH)):
        if not layers:
            break
        answer, calls = _called(function, layers, batch)
        uses = _uses(answer)
        layers = [
            each
            for each in layers
            if [given.shape[:-1] for given, _ in calls[each]] == [(len(batch),)]
            and all(uses[parameter] == 1 for parameter in trained(each))
        ]
        layers = _in_order(answer, {each: calls[each][0][1] for each in layers})
    return layers


def trained(layer: nn.Linear) -> list[Tensor]:
    """Return a layer's weight and bias, unless they are frozen."""
    return [each for each in (layer.weight, layer.bias) if each is not None and each.requires_grad]


def add_layers(
    kernel: Tensor, function: Function, layers: Sequence[nn.Linear], sets: Sequence[Tensor], outputs: Sequence[int]
) -> None:
    """Add the contribution of fast-path layers to a kernel (samples, outputs, other samples, outputs)."""
    factors = [_factors(function, layers, inputs, outputs) for inputs in sets]
    for layer, (given, back), (other_given, other_back) in zip(layers, factors[0], factors[-1], strict=True):
        inner = given @ other_given.T * layer.weight.requires_grad
        inner += layer.bias is not None and layer.bias.requires_grad
        kernel += torch.tensordot(back, other_back, ([2], [2])).mul_(inner[:, None, :, None])


def _factors(
    function: Function, layers: Sequence[nn.Linear], inputs: Tensor, outputs: Sequence[int]
) -> list[tuple[Tensor, Tensor]]:
    """Return each layer's inputs (samples, inputs), and the gradients at its units (samples, outputs, units)."""
    batches = []
    for batch in inputs.split(BATCH):
        answer, calls = _called(function, layers, batch)
        given, made = zip(*(calls[each][0] for each in layers), strict=True)
        back = [torch.autograd.grad(answer[:, output].sum(), made, retain_graph=True) for output in outputs]
        batches.append([(each, torch.stack(rows, 1)) for each, *rows in zip(given, *back, strict=True)])
    return [
        (
            torch.cat([given for given, _ in parts]).to(function.device, function.dtype),
            torch.cat([back for _, back in parts]).to(function.device, function.dtype),
        )
        for parts in zip(*batches, strict=True)
    ]


def _called(function: Function, layers: Iterable[nn.Linear], batch: Tensor) -> tuple[Tensor, Calls]:
    calls: Calls = defaultdict(list)

    def note(layer: Any, given: tuple[Tensor, ...], named: dict[str, Tensor], output: Tensor) -> Tensor:
        calls[layer].append(((given[0] if given else named["input"]).detach(), output))
        return output.clone()  # the next layer may work in place

    hooks = [each.register_forward_hook(note, with_kwargs=True, prepend=True) for each in layers]
    answer = function(batch)
    for hook in hooks:
        hook.remove()
    return answer, calls


def _uses(answer: Tensor) -> Counter[Tensor]:
    """Count each parameter's uses in the autograd graph of a prediction."""
    uses: Counter[Tensor] = Counter()
    waiting: list[Any] = [answer.grad_fn]
    seen = set()
    while waiting:
        for node, _ in getattr(waiting.pop(), "next_functions", ()):
            if hasattr(node, "variable"):
                uses[node.variable] += 1
            elif node not in seen:
                seen.add(node)
                waiting.append(node)
    return uses


def _in_order(answer: Tensor, made: dict[nn.Linear, Tensor]) -> list[nn.Linear]:
    """Return the layers whose row i belongs to sample i: scaling a sample's gradient must scale only that row."""
    made = {layer: output for layer, output in made.items() if output.requires_grad}
    if not made:
        return []
    direction = torch.arange(1, answer.numel() + 1, device=answer.device).sin().view(answer.shape).to(answer)
    factors = torch.linspace(1, 2, len(answer)).to(answer).unsqueeze(1)
    plain, scaled = (
        torch.autograd.grad(answer, list(made.values()), each, retain_graph=True, allow_unused=True)
        for each in (direction, factors * direction)
    )
    return [
        layer
        for layer, one, other in zip(made, plain, scaled, strict=True)
        if one is not None and (factors.to(one) * one - other).norm() <= 1e-4 * other.norm()
    ]
