"""`MatrixStack.directions` of 0.1.3, which took the step of one stack at a time."""

from torch import Tensor

from structlearn.interfaces.replicas import Replicas
from structlearn.schedule_free.matrix_batch import MatrixBatch
from structlearn.schedule_free.matrix_steps import MatrixStack


def stack_directions(stack: MatrixStack, squares: list[Tensor], unit: Tensor, replicas: Replicas) -> list[Tensor]:
    """Return the directions of a batch that has only this stack."""
    by_matrix = dict(zip(stack.parameters, squares, strict=True))
    return MatrixBatch([stack]).directions(by_matrix.__getitem__, 1 / unit, 1.0, replicas)
