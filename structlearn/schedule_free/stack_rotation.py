"""The products of a matrix step: gradients go into their bases, and directions come back.

Under FSDP each rank has all bases, so checkpoints do not depend on the shards. It rotates only its own rows, and the
ranks sum the covariances. Matrices that are split in another way are gathered, and every rank rotates all of them.
"""

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from structlearn.interfaces.replicas import Replicas
from structlearn.schedule_free.block_products import ColumnBlocks, RowBlocks, StackBuffer, split_columns
from structlearn.schedule_free.matrix_steps import (
    INPUTS,
    OUTPUTS,
    RELATIVE_EPS,
    SMOOTHING,
    MatrixStack,
    adds_covariances,
    renew_bases,
)
from structlearn.torch_utils.row_shards import RowShard
from structlearn.torch_utils.shards import local_shard


def _joined(tensors: list[Tensor]) -> Tensor:
    return tensors[0] if len(tensors) == 1 else torch.cat(tensors)


def _pool(stacks: list[MatrixStack]) -> tuple[dict[int, Tensor], dict[int, Tensor], Tensor]:
    """Return the bases, the covariances and the floors of stacks of one shape together. The stacks get views."""
    floors = _joined([stack.floors for stack in stacks])
    for stack, part in zip(stacks, floors.split([len(stack.floors) for stack in stacks]), strict=True):
        stack.floors = part
    return _pool_axes([stack.bases for stack in stacks]), _pool_axes([stack.covariances for stack in stacks]), floors


def _pool_axes(tables: list[dict[int, Tensor]]) -> dict[int, Tensor]:
    pooled = {axis: _joined([table[axis] for table in tables]) for axis in tables[0]}
    for axis, tensor in pooled.items():
        for table, part in zip(tables, tensor.split([len(table[axis]) for table in tables]), strict=True):
            table[axis] = part
    return pooled


def _transposed(bases: Tensor) -> Tensor:
    """Return the inverse of bases. On a CPU, a product with a transposed view on its right takes 1.4 times as long."""
    return bases.mT.contiguous() if bases.is_cpu else bases.mT


class StackRotation:
    """Takes the gradients of stacks of one shape into their bases and back, within two buffers.

    Attributes:
        rotated: The gradients in the bases, and then the directions in them.
        spare: The other buffer.
    """

    def __init__(self, stacks: list[MatrixStack], shard: RowShard) -> None:
        self._shard, self._eps = shard, stacks[0].eps
        self.parameters = [parameter for stack in stacks for parameter in stack.parameters]
        self._bases, self._covariances, self._floors = _pool(stacks)
        self._zero = self._floors.new_zeros(())
        self._shape = (len(shard.rows), *self.parameters[0].shape[1:])
        sizes = {axis: bases.shape[1] for axis, bases in self._bases.items()}
        self._row_blocks = RowBlocks(shard, sizes[OUTPUTS]) if OUTPUTS in sizes else None
        self._column_block = sizes.get(INPUTS, math.prod(self._shape[1:]))
        self._input_bases = self._of_inputs(self._bases)

    def _of_inputs(self, factors: dict[int, Tensor]) -> Sequence[Tensor]:
        """Return the factors of each matrix's inputs; none if these are not rotated."""
        return factors[INPUTS].chunk(len(self.parameters)) if INPUTS in factors else ()

    def allocate(self) -> None:
        """Allocate the temporary memory of a step."""
        self.rotated, self.spare = self._new_buffer(), self._new_buffer()
        self._inverse_bases = list(map(_transposed, self._input_bases))

    def release(self) -> None:
        """Free that memory."""
        del self.rotated, self.spare, self._inverse_bases

    def _new_buffer(self) -> StackBuffer:
        return StackBuffer(self._zero, len(self.parameters), self._shape, self._column_block)

    def read(self, tensor: Tensor | None) -> Tensor:
        """Return this rank's rows, dense, contiguous and in the dtype of the bases; if possible, without a copy."""
        if tensor is None:
            return self._zero.new_zeros(self._shape)
        rows = self._shard.read(tensor)
        if rows.layout != torch.strided or rows.dtype != self._zero.dtype:
            rows = rows.to_dense().to(self._zero.dtype)
        return rows.contiguous()

    def write(self, tensor: Tensor, rows: Tensor) -> None:
        """Store a changed result of :meth:`read`, if that was a copy."""
        if rows is not tensor and rows.data_ptr() != local_shard(tensor).data_ptr():
            local_shard(tensor).copy_(self._shard.part_for(tensor, rows))

    def _multiply_inputs(
        self, matrices: list[ColumnBlocks], factors: Sequence[Tensor], out: StackBuffer, scale: Tensor | float
    ) -> None:
        """Multiply the matrices by a scale, and from the right by their factors, if they have any."""
        alpha = 1.0 if isinstance(scale, Tensor) else scale
        if factors and isinstance(scale, Tensor):  # they are smaller than the matrices
            factors = torch.foreach.mul(list(factors), scale)
        for index, (matrix, result) in enumerate(zip(matrices, out.columns, strict=True)):
            if factors:
                torch.baddbmm(self._zero, matrix.blocks, factors[index], beta=0, alpha=alpha, out=result.blocks)
            else:
                torch.mul(matrix.blocks, scale, out=result.blocks)
            if matrix.rest is not None:
                torch.mul(matrix.rest, scale, out=result.rest)

    def rotate(self, gradients: list[Tensor], scale: Tensor | float, step: int) -> None:
        """Fill :attr:`rotated` with the scaled gradients, and :attr:`spare` with their squares plus the floors."""
        columns = [split_columns(gradient, self._column_block) for gradient in gradients]
        if self._row_blocks is None:
            self._multiply_inputs(columns, self._input_bases, self.rotated, scale)
        else:
            self._multiply_inputs(columns, self._input_bases, self.spare, scale)
            completed = self._row_blocks.complete(self.spare.stacked)
            self._row_blocks.multiply(self._bases[OUTPUTS].mT, completed, self.rotated.stacked)
            if adds_covariances(step):  # rotating the inputs has not changed these
                self._row_blocks.add_covariances(completed, self._covariances[OUTPUTS], SMOOTHING)
        if self._input_bases and adds_covariances(step):
            products = _joined([torch.bmm(matrix.blocks.mT, matrix.blocks) for matrix in columns])
            self._shard.all_reduce_(products)
            covariances = self._covariances[INPUTS]
            torch.add(products.mul_(scale * scale), covariances, alpha=SMOOTHING, out=covariances)
        torch.addcmul(self._floors, self.rotated.stacked, self.rotated.stacked, out=self.spare.stacked)

    def rotate_back(self, gradients: list[Tensor], scale: float) -> list[Tensor]:
        """Return :attr:`rotated` in the weights' own basis, times a scale. Only :attr:`spare` is free afterwards."""
        if self._row_blocks is not None:
            completed = self._row_blocks.complete(self.rotated.stacked)
            self._row_blocks.multiply(self._bases[OUTPUTS], completed, self.spare.stacked)
            self.rotated, self.spare = self.spare, self.rotated
        self._multiply_inputs(self.rotated.columns, self._inverse_bases, self.spare, scale)
        directions = []
        for index, weight in enumerate(self.parameters):
            direction = self.rotated.tensors[index]
            if self._shard.group is None and weight.is_contiguous(memory_format=torch.channels_last):
                direction = direction.as_strided(weight.shape, weight.stride())
            # A weight without a gradient may be masked, and must not follow its neighbors. This operator is
            # where(gradient != 0, direction, 0) in one kernel.
            torch.ops.aten.softshrink_backward.grad_input(
                self.spare.tensors[index], gradients[index], 0, grad_input=direction
            )
            directions.append(self._shard.part_for(weight, direction))
        return directions

    def refresh(self, squares: list[Tensor], replicas: Replicas) -> None:
        """Renew the bases and the floors, and move the mean squares into the new bases. Collective."""
        ranks = replicas if replicas.divides_work else self._shard
        shares = {}
        for axis, bases in self._bases.items():
            renewed = renew_bases(self._covariances[axis], bases, ranks)
            shares[axis] = torch.bmm(bases.mT, renewed).square_()
            bases.copy_(renewed)
        self._inverse_bases = list(map(_transposed, self._input_bases))

        means, columns = self.spare, [split_columns(matrix, self._column_block) for matrix in squares]
        self._multiply_inputs(columns, self._of_inputs(shares), means, 1.0)
        if self._row_blocks is not None:
            means = self._new_buffer()
            self._row_blocks.multiply(shares[OUTPUTS].mT, self._row_blocks.complete(self.spare.stacked), means.stacked)

        # The shares of each new direction sum to 1, so the old floor is still in every entry.
        totals = means.stacked.sub_(self._floors).clamp_(min=0).sum((1, 2), keepdim=True)
        self._shard.all_reduce_(totals)
        torch.add(totals * (RELATIVE_EPS**2 / self.parameters[0].numel()), self._eps**2, out=self._floors)
        means.stacked.add_(self._floors)
        torch.foreach.copy_(squares, means.tensors)
