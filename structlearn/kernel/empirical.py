"""The empirical neural tangent kernel of a model at its current weights (Jacot 2018)."""

from __future__ import annotations

from math import ceil
from typing import TYPE_CHECKING, Final

import torch
from torch import Tensor, nn

from structlearn.arguments.checks import check_count
from structlearn.kernel.input_checks import Values, check_size
from structlearn.kernel.linear_fast_path import add_linear_layer_terms, find_fast_path_layers, trainable_parameters
from structlearn.kernel.per_sample_function import PerSampleFunction, Select, check_finite_kernel, check_sample_sets

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

DEFAULT_BLOCK_BYTES: Final = 2**30
"""Default size in bytes of one block of the Jacobian."""
_MAX_BLOCKS: Final = 1000
Block = list[tuple[Tensor, slice]]
"""Columns of a Jacobian: parameters, each with a range of its flattened entries."""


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
