"""What `matrix_steps` had in 0.1.3: the step of one stack at a time, and blocks as rules 2 and 3 choose them."""

from collections.abc import Sequence
from typing import Final

from torch import Tensor

from structlearn._compat.auto_features import MIN_OUTPUT_ROWS
from structlearn.interfaces.replicas import Replicas
from structlearn.schedule_free.matrix_batch import MatrixBatch
from structlearn.schedule_free.matrix_steps import INPUTS, MIN_ROTATED_ROWS, OUTPUTS, MatrixStack, block_lengths

MIN_ROWS: Final = {INPUTS: MIN_ROTATED_ROWS, OUTPUTS: MIN_OUTPUT_ROWS}


def choose_blocks(shape: Sequence[int], rows: float) -> dict[int, int]:
    """Return the length of the blocks on each axis that has enough rows."""
    return {axis: length for axis, length in block_lengths(shape, rows).items() if rows >= MIN_ROWS[axis]}


def stack_directions(stack: MatrixStack, squares: list[Tensor], unit: Tensor, replicas: Replicas) -> list[Tensor]:
    """Return the directions of a batch that has only this stack."""
    by_matrix = dict(zip(stack.parameters, squares, strict=True))
    return MatrixBatch([stack]).directions(by_matrix.__getitem__, 1 / unit, 1.0, replicas)
