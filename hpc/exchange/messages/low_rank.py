"""The arithmetic of PowerSGD (Vogels et al. 2019), for a batch of gradient matrices of one shape."""

import math
from collections.abc import Mapping

import torch
from torch import Tensor

from structlearn.torch_utils.averaging_rules import real_view
from structlearn.torch_utils.reductions import accumulation_dtype


def row_axes(parameter: Tensor) -> int:
    """Return how many leading axes index the rows of a parameter's matrix: up to its first one longer than 1."""
    return next((axis + 1 for axis, length in enumerate(parameter.shape) if length > 1), parameter.dim())


def matrix_shape(parameter: Tensor) -> tuple[int, int]:
    """Return the shape of a parameter as a real matrix. A complex entry takes two columns."""
    shape, split = real_view(parameter).shape, row_axes(parameter)
    return math.prod(shape[:split]), math.prod(shape[split:])


def shrinks(parameter: Tensor, rank: int) -> bool:
    """Return whether two factors of this rank are less than half the size of a parameter."""
    rows, columns = matrix_shape(parameter)
    return 2 * rank * (rows + columns) < rows * columns


class MatrixBatch:
    """The residuals and the warm starts of parameters whose matrices have the same shape.

    With M a rank's gradient plus its residual, one step is::

        P = mean over ranks of M Q        # project
        Q = mean over ranks of M' P       # back_project, with P made orthonormal
        M = M - P (P' M)                  # subtract: what this rank has not sent stays for the next step
        gradient = P Q'                   # decompress

    A wide matrix is transposed, so that P is the longer factor: it is sent during the backward pass, and Q after it.
    Factors are stored as rows, (batch, rank, length). Entries are in the order of the parameter's axes, whatever its
    memory format.

    Args:
        parameters: by name, on one device, with the same :func:`matrix_shape` and dtype.
        rank: the rank of the approximation.
    """

    def __init__(self, parameters: Mapping[str, Tensor], rank: int) -> None:
        first = next(iter(parameters.values()))
        count, (rows, columns) = len(parameters), matrix_shape(first)
        self._is_wide = rows < columns
        self._residual = real_view(first).new_zeros((count, rows, columns), dtype=accumulation_dtype(real_view(first)))
        self._mean = torch.empty_like(self._residual)
        self._tall = self._residual.mT if self._is_wide else self._residual
        self.p_shape = torch.Size((count, rank, max(rows, columns)))
        self.q_shape = torch.Size((count, rank, min(rows, columns)))
        self._p, self._q = self._residual.new_zeros(self.p_shape), self._residual.new_zeros(self.q_shape)
        self.residuals: dict[str, Tensor] = {}
        """Views of each parameter's residual, in the shape of its real view."""
        self.means: dict[str, Tensor] = {}
        """Views of what :meth:`decompress` writes, in the same shapes."""
        self.directions: dict[str, Tensor] = {}
        """Views of each parameter's Q. Each of its ``rank`` vectors broadcasts to the residual."""
        for index, (name, parameter) in enumerate(parameters.items()):
            shape, split = real_view(parameter).shape, row_axes(parameter)
            along = [length if (axis < split) == self._is_wide else 1 for axis, length in enumerate(shape)]
            self.residuals[name], self.means[name] = self._residual[index].view(shape), self._mean[index].view(shape)
            self.directions[name] = self._q[index].view(rank, *along)

    def project(self) -> Tensor:
        """Return this rank's P."""
        return torch.bmm(self._q, self._tall.mT)

    def back_project(self, mean_p: Tensor) -> Tensor:
        """Return this rank's Q, given the mean P.

        Householder's method gives orthonormal columns even if P has a lower rank, as that of an unused layer has.
        Cholesky QR would not. On CUDA, torch loops over the matrices, at about 27 us each (pytorch/pytorch#143281). But
        a batch has few, and Gram-Schmidt launches kernels for each column: DDP's hook also takes QR above rank 2.
        """
        self._p = torch.linalg.qr(mean_p.to(self._q.dtype).mT).Q.mT
        return torch.bmm(self._p, self._tall)

    def subtract(self, sent_q: Tensor) -> None:
        """Remove what this rank has sent from its residual. After an overflow the residual restarts from zero."""
        self._residual.baddbmm_(*self._factors(sent_q.to(self._q.dtype)), alpha=-1).nan_to_num_(0.0, 0.0, 0.0)

    def decompress(self, mean_q: Tensor) -> None:
        """Compute the matrices P Q', and keep Q as the start of the next power iteration.

        Its vectors are kept at length 1, so that P has the size of the gradient and not of its square. One that is zero
        or not finite would stay so forever, and is not kept.
        """
        mean_q = mean_q.to(self._q.dtype)
        lengths = torch.linalg.vector_norm(mean_q, dim=2, keepdim=True)
        torch.where((lengths > 0) & (lengths < math.inf), mean_q / lengths, self._q, out=self._q)
        torch.bmm(*self._factors(mean_q), out=self._mean)

    def _factors(self, q: Tensor) -> tuple[Tensor, Tensor]:
        """Return the two factors whose product has the shape of the residual."""
        return (q.mT, self._p) if self._is_wide else (self._p.mT, q)
