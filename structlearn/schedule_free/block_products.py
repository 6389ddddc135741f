"""Products of matrices with block-diagonal factors, which read and write the blocks where they are.

The blocks of rows of a whole stack are one batch for `bmm`. Blocks of columns have a common stride only within one
matrix, so they take a product for each. Rejected: reordering them, which moves as many bytes as the product.
What no block covers, at the end of an axis, is not rotated.
"""

import math
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

import torch
from torch import Tensor

from structlearn.torch_utils.row_shards import RowShard, overlap


class ColumnBlocks(NamedTuple):
    """Views of one matrix."""

    blocks: Tensor
    """(blocks, rows, size)"""
    rest: Tensor | None
    """The columns that no block covers."""


def split_columns(matrix: Tensor, size: int) -> ColumnBlocks:
    """Split a matrix or a kernel into blocks of `size` columns. It is copied only if it is not contiguous."""
    rows, *others = matrix.shape
    columns = math.prod(others)
    count, remainder = divmod(columns, size)
    matrix = matrix.contiguous()
    rest = matrix.view(rows, columns)[:, count * size :] if remainder else None
    return ColumnBlocks(matrix.as_strided((count, rows, size), (size, columns, 1)), rest)


class StackBuffer:
    """Uninitialized memory for several matrices or kernels of one shape.

    Attributes:
        stacked: All of it, as (matrices, rows, columns).
        tensors: A view of each matrix in the given shape.
        columns: The blocks of each matrix.
    """

    def __init__(self, like: Tensor, count: int, shape: Sequence[int], column_block: int) -> None:
        self.stacked = like.new_empty(count, shape[0], math.prod(shape[1:]))
        self.tensors = self.stacked.view(count, *shape).unbind()
        self.columns = [split_columns(tensor, column_block) for tensor in self.tensors]


def _multiply_each(lefts: Tensor, rights: Tensor, out: Tensor) -> None:
    """Multiply slices of the shape (matrices, blocks, rows, columns), which `matmul` would copy."""
    if out.shape[1] < out.shape[0]:  # loop over the shorter axis
        lefts, rights, out = lefts.transpose(0, 1), rights.transpose(0, 1), out.transpose(0, 1)
    for left, right, result in zip(lefts, rights, out, strict=True):
        torch.bmm(left, right, out=result)


class _Piece(NamedTuple):
    """Successive blocks, in each of which a rank has the same rows."""

    blocks: slice
    within: slice
    """Its rows of each block."""
    own: slice
    """Where these are among its own rows."""
    completed: slice
    """Where the blocks are in the result of `complete_blocks`."""


class RowBlocks:
    """The blocks of `size` rows in a stack of matrices. A rank computes only its own rows of a result."""

    def __init__(self, shard: RowShard, size: int) -> None:
        self._shard, self._size, self._count = shard, size, shard.length // size
        self._is_one_batch = shard.size == 1 and shard.length % size == 0
        covered = overlap(shard.rows, range(self._count * size))
        first, last = covered.start, covered.stop
        self._uncovered = len(shard.rows) - len(covered)
        # There are at most three pieces: the end of a block, whole blocks, and the start of a block.
        borders = {first, math.ceil(first / size) * size, last // size * size, last}
        self._pieces = []
        for start, stop in pairwise(sorted(border for border in borders if first <= border <= last)):
            blocks = slice(start // size, math.ceil(stop / size))
            within = slice(start % size, (stop - 1) % size + 1)
            completed = slice((blocks.start - first // size) * size, (blocks.stop - first // size) * size)
            self._pieces.append(_Piece(blocks, within, slice(start - first, stop - first), completed))

    def complete(self, matrices: Tensor) -> Tensor:
        """Return this rank's rows of a stack, with the other rows of their blocks. Collective."""
        return self._shard.complete_blocks(matrices, self._size)

    def multiply(self, factors: Tensor, completed: Tensor, out: Tensor) -> None:
        """Multiply the result of :meth:`complete` from the left by (matrices * blocks, size, size)."""
        if self._is_one_batch:
            shape = (-1, self._size, out.shape[2])
            torch.bmm(factors, completed.view(shape), out=out.view(shape))
            return
        factors = factors.unflatten(0, (-1, self._count))
        for piece in self._pieces:
            blocks = completed[:, piece.completed].unflatten(1, (-1, self._size))
            results = out[:, piece.own].unflatten(1, (blocks.shape[1], -1))
            _multiply_each(factors[:, piece.blocks, piece.within], blocks, results)
        if self._uncovered:
            out[:, -self._uncovered :] = completed[:, -self._uncovered :]

    def add_covariances(self, completed: Tensor, covariances: Tensor, smoothing: float) -> None:
        """Multiply the covariances by `smoothing`, and add each block times its transpose. Collective."""
        if self._is_one_batch:
            blocks = completed.view(-1, self._size, completed.shape[2])
            covariances.baddbmm_(blocks, blocks.mT, beta=smoothing)
            return
        products = completed.new_zeros(len(completed), self._count, self._size, self._size)
        for piece in self._pieces:
            blocks = completed[:, piece.completed].unflatten(1, (-1, self._size))
            _multiply_each(blocks[:, :, piece.within], blocks.mT, products[:, piece.blocks, piece.within])
        self._shard.all_reduce_(products)
        torch.add(products.flatten(0, 1), covariances, alpha=smoothing, out=covariances)
