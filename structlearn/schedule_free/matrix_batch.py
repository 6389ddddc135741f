"""The directions of `matrix_steps` for several stacks together, in few kernels and few passes over memory."""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import torch
from torch import Tensor

from structlearn.interfaces.replicas import Replicas
from structlearn.schedule_free.low_precision import has_low_precision
from structlearn.schedule_free.matrix_steps import (
    SMOOTHING,
    MatrixStack,
    is_refreshed,
)
from structlearn.schedule_free.stack_rotation import StackRotation
from structlearn.torch_utils.row_shards import RowShard

CPU_BATCH_WEIGHTS: Final = 2**17
"""On a CPU, stacks join in a batch up to this many weights. Larger batches would only leave the cache."""
MIN_GPU_BATCH_WEIGHTS: Final = 2**22
MAX_GPU_BATCH_WEIGHTS: Final = 2**24
GPU_BATCHES: Final = 8
"""Between these limits, a batch has up to one in so many of the optimizer's weights. Each needs 12 temporary bytes."""
MAX_KEPT_WEIGHTS: Final = 2**21
"""An optimizer with up to this many weights keeps its buffers, whose views take as long to make as to compute with."""


class MatrixBatch:
    """Stacks that have one dtype and device and have taken equally many steps. A stack is in one batch at a time.

    Attributes:
        parameters: Their matrices, in the order of the directions.
    """

    def __init__(self, stacks: Sequence[MatrixStack]) -> None:
        self._stacks = stacks
        by_shape = defaultdict(list)
        for stack in stacks:
            by_shape[stack.parameters[0].shape, RowShard.of(stack.parameters)].append(stack)
        self._rotations = [StackRotation(members, shard) for (_, shard), members in by_shape.items()]
        self.parameters = [parameter for rotation in self._rotations for parameter in rotation.parameters]
        self._has_buffers = False

    def release(self) -> None:
        """Free the buffers of the last step, which are twice as large as the matrices."""
        for rotation in self._rotations:
            rotation.release()
        self._has_buffers = False

    def directions(
        self, squares_of: Callable[[Tensor], Tensor], gradient_scale: Tensor | float, scale: float, replicas: Replicas
    ) -> list[Tensor]:
        """Return this rank's part of each direction, and update the statistics. A missing gradient counts as zero.

        The next call overwrites the results.

        Args:
            squares_of: Returns the running mean of a matrix's squared gradients in its basis.
            gradient_scale: A factor on the gradients, whose square is finite.
            scale: A factor on the results.
            replicas: The ranks that have the same gradients.
        """
        for stack in self._stacks:
            stack.begin_step(squares_of)
        step = self._stacks[0].steps
        if not self._has_buffers:
            for rotation in self._rotations:
                rotation.allocate()
            self._has_buffers = True

        gradients, stored, squares = {}, {}, {}
        for rotation in self._rotations:
            gradients[rotation] = [rotation.read(matrix.grad) for matrix in rotation.parameters]
            stored[rotation] = list(map(squares_of, rotation.parameters))
            squares[rotation] = list(map(rotation.read, stored[rotation]))
            rotation.rotate(gradients[rotation], gradient_scale, step)

        self._normalize([matrix for matrices in squares.values() for matrix in matrices], step)

        directions = []
        for rotation in self._rotations:
            directions += rotation.rotate_back(gradients[rotation], scale)
            # The bases come last: fitted to this step's gradient, they would understate its noise.
            if is_refreshed(step):
                rotation.refresh(squares[rotation], replicas)
            for tensor, rows in zip(stored[rotation], squares[rotation], strict=True):
                rotation.write(tensor, rows)
        return directions

    def _normalize(self, means: list[Tensor], step: int) -> None:
        """Update the mean squares, and divide the rotated gradients by their roots."""
        rotated = [matrix for rotation in self._rotations for matrix in rotation.rotated.tensors]
        squares = [matrix for rotation in self._rotations for matrix in rotation.spare.tensors]
        # This is Adam's bias correction. The first step overwrites squares that belong to another basis.
        torch.foreach.lerp_(means, squares, (1 - SMOOTHING) / (1 - SMOOTHING**step))
        if means[0].is_cpu:  # it would loop anyway, and the buffer is still in the cache
            roots = [torch.sqrt(mean, out=spare) for mean, spare in zip(means, squares, strict=True)]
        else:
            roots = list(torch.foreach.sqrt(means))
        torch.foreach.div_(rotated, roots)


class StackBatcher:
    """Divides stacks into the batches of a step.

    Args:
        stacks: Stacks of one dtype on one device.
        weights: The number of all the optimizer's weights.
    """

    def __init__(self, stacks: list[MatrixStack], weights: int) -> None:
        self.stacks = stacks
        self._sizes = [sum(map(torch.numel, stack.parameters)) for stack in stacks]
        first = stacks[0].parameters[0]
        if first.is_cpu:
            self._limit = CPU_BATCH_WEIGHTS
        elif has_low_precision(first):  # these need several copies in float32
            self._limit = MIN_GPU_BATCH_WEIGHTS
        else:
            self._limit = min(max(weights // GPU_BATCHES, MIN_GPU_BATCH_WEIGHTS), MAX_GPU_BATCH_WEIGHTS)
        self._keeps_buffers = weights <= MAX_KEPT_WEIGHTS
        self._batches: dict[tuple[MatrixStack, ...], MatrixBatch | None] = {}

    def _divide(self) -> list[tuple[MatrixStack, ...]]:
        """Return the stacks of each batch. A stack without any gradient takes no step."""
        by_steps = defaultdict(list)
        for stack, size in zip(self.stacks, self._sizes, strict=True):
            if any(matrix.grad is not None for matrix in stack.parameters):
                by_steps[stack.steps].append((stack, size))
        batches: list[tuple[MatrixStack, ...]] = []
        for members in by_steps.values():
            room = 0
            for stack, size in members:
                if size > room:
                    batches.append(())
                    room = self._limit
                batches[-1] += (stack,)
                room -= size
        return batches

    def batches(self) -> Iterator[MatrixBatch]:
        """Yield the batches of this step. Each frees its buffers before the next, unless all are small."""
        self._batches = {stacks: self._batches.get(stacks) for stacks in self._divide()}  # frees the others' pools
        for stacks, earlier in self._batches.items():
            batch = self._batches[stacks] = earlier or MatrixBatch(stacks)
            yield batch
            if not self._keeps_buffers:
                batch.release()
