"""The empirical neural tangent kernel of a model at its current weights (Jacot 2018).

The contribution of linear layers is computed without their Jacobians.
The gradient of a linear layer's weights is the outer product of its input a and the gradient d at its output. So the
layer adds (a a' + 1) * (d d'), which takes inputs + outputs operations for a pair of samples, not inputs * outputs.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from math import ceil
from typing import Any, Final

import torch
from torch import Tensor, nn

from structlearn.arguments.checks import check_count
from structlearn.kernel.input_checks import Values, check_size
from structlearn.kernel.per_sample_function import (
    MAX_BATCH_SIZE,
    PerSampleFunction,
    Select,
    check_finite_kernel,
    check_sample_sets,
)
from structlearn.sparse.prunable_layers import MASK_ATTRIBUTE

DEFAULT_BLOCK_BYTES: Final = 2**30
"""Default size in bytes of one block of the Jacobian."""
_MAX_BLOCKS: Final = 1000
Block = list[tuple[Tensor, slice]]
"""Columns of a Jacobian: parameters, each with a range of its flattened entries."""
Calls = dict[nn.Linear, list[tuple[Tensor, Tensor]]]
"""Input and output of each call of linear layers."""


def empirical_kernel(
    network: nn.Module,
    inputs: Values,
    others: Values | None = None,
    *,
    full: bool = False,
    select: Select | None = None,
    memory: int = DEFAULT_BLOCK_BYTES,
) -> Tensor:
    """Return K = J J', where J is the Jacobian of a model's outputs with respect to its trainable parameters.

    A copy of the model is called, in evaluation mode. Plain autograd gives the rows of J, sample by sample, so any
    trainable model works. The result is float64, on the CPU.

    Time grows with the number of outputs, so use `select` on sequences. ``nn.Linear`` layers that are called once on
    (samples, features) need no Jacobian. Besides a block of J, memory holds the result, the copy, the activations of 64
    samples, and the inputs and gradients of those layers for all samples.

    Args:
        network: Any module that takes a batch as its only argument.
        inputs: Samples along the first axis.
        others: The samples of the columns; by default the inputs again.
        full: Return all pairs of outputs, (samples, outputs, others, outputs). Otherwise the result is the trace over
            the outputs, divided by their number, (samples, others): the kernel of an average output.
        select: Extracts a tensor from the model's return value. It is flattened for each sample.
        memory: Bytes for a block of J's columns. Each block takes a pass over all samples.

    Raises:
        ValueError: a sample's output is random or depends on its batch; the result or J is too large.
    """
    sets = check_sample_sets(inputs, others)
    function = PerSampleFunction(network, sets[0], select)
    if others is not None and (count := PerSampleFunction(network, sets[1], select).outputs) != function.outputs:
        raise ValueError(
            f"the network has {function.outputs} outputs for inputs, and {count} for others; make them equal"
        )
    return compute_kernel(function, sets, full=full, memory=memory)


def compute_kernel(function: PerSampleFunction, sets: Sequence[Tensor], *, full: bool, memory: int) -> Tensor:
    """Return the :func:`empirical_kernel` of an already copied model, for one or two checked sets of samples."""
    check_count("memory", memory)
    groups = [range(function.outputs)] if full else [range(each, each + 1) for each in range(function.outputs)]
    shape = (len(sets[0]), len(groups[0]), len(sets[-1]), len(groups[0]))
    check_size("the kernel", torch.Size(shape).numel(), "take fewer samples (256 are often enough), or MatrixFree")
    with function.differentiable():
        layers = find_fast_path_layers(function, sets)
        done = {parameter for layer in layers for parameter in trainable_parameters(layer)}
        column = sum(map(len, sets)) * len(groups[0]) * function.dtype.itemsize
        blocks = list(_column_blocks([each for each in function.parameters if each not in done], column, memory))
        kernel = torch.zeros(shape, dtype=torch.float64, device=function.device)
        for outputs in groups:
            if layers:
                add_linear_layer_terms(kernel, function, layers, sets, outputs)
            for block in blocks:
                _add_block(kernel, function, block, sets, outputs)
    return check_finite_kernel(kernel if full else kernel[:, 0, :, 0] / function.outputs).cpu()


def _column_blocks(parameters: Sequence[Tensor], column: int, memory: int) -> Iterator[Block]:
    """Split the Jacobian's columns, of ``column`` bytes each, into blocks of at most ``memory`` bytes."""
    width, columns = memory // column, sum(each.numel() for each in parameters)
    if columns > width * _MAX_BLOCKS:
        raise ValueError(
            f"the Jacobian takes {columns * column:,} bytes, more than {_MAX_BLOCKS} blocks of memory={memory:,}; "
            f"give memory={ceil(columns / _MAX_BLOCKS) * column:_} or more, take fewer samples, or use MatrixFree"
        )
    block: Block = []
    free = width
    for parameter in parameters:
        start = 0
        while start < parameter.numel():
            taken = min(free, parameter.numel() - start)
            block.append((parameter, slice(start, start + taken)))
            start, free = start + taken, free - taken
            if not free:
                yield block
                block, free = [], width
    if block:
        yield block


def _add_block(
    kernel: Tensor, function: PerSampleFunction, block: Block, sets: Sequence[Tensor], outputs: range
) -> None:
    jacobians = [_jacobian_block(function, block, inputs, outputs) for inputs in sets]
    kernel += torch.tensordot(jacobians[0], jacobians[-1], ([2], [2]))


def _jacobian_block(function: PerSampleFunction, block: Block, inputs: Tensor, outputs: range) -> Tensor:
    """Return a block of the Jacobian, (samples, outputs, columns)."""
    parameters, sizes = [each for each, _ in block], [part.stop - part.start for _, part in block]
    jacobian = torch.zeros(len(inputs), len(outputs), sum(sizes), dtype=function.dtype, device=function.device)
    for sample, rows in zip(inputs.split(1), jacobian, strict=True):
        prediction = function(sample)[0]
        for output, row in zip(outputs, rows, strict=True):
            gradients = torch.autograd.grad(prediction[output], parameters, retain_graph=True, allow_unused=True)
            for (_, part), gradient, target in zip(block, gradients, row.split(sizes), strict=True):
                if gradient is not None:
                    target.copy_(gradient.to_dense().flatten()[part])
    return jacobian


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
