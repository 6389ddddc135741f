"""The part of its input that an output layer uses: the orthogonal complement of its weight's kernel.

See Blot 2018, sections 5.2.1 and 5.3.
"""

from __future__ import annotations

from typing import Final

import torch
from torch import Tensor, nn

from structlearn.arguments.checks import check_count

NEWTON_SCHULZ_STEPS: Final = 24
"""Steps of the iteration: each multiplies small singular values by 1.5."""


def row_space(weight: Tensor) -> Tensor:
    """Return V of the compact SVD of W = U S V^T, [D, min(C, D)]; W V V^T = W.

    Columns of singular values that are zero to rounding (at most eps * max(C, D) times the largest, as in
    torch.linalg.matrix_rank) are set to zero, and so are values of W that are not finite. So the shape never depends on
    values. On other devices V is that of :func:`polar_basis`, because torch's SVD synchronizes with the host.

    Args:
        weight: W, [C, D].
    """
    if weight.device.type != "cpu":
        return polar_basis(weight)
    _, singular, rows = torch.linalg.svd(weight.detach().nan_to_num(0.0, 0.0, 0.0), full_matrices=False)
    least = torch.finfo(weight.dtype).eps * max(weight.shape) * singular[:1]
    basis: Tensor = (rows * (singular > least)[:, None]).mT.contiguous()
    return basis  # always one layout, so that products have the same bits


def polar_basis(weight: Tensor) -> Tensor:
    """Return another V with W V V^T = W, by matrix products alone, which need no synchronization.

    It is the polar factor of W^T, by Newton and Schulz's iteration: singular values go to 1, and zeros stay. REVE
    depends on V V^T only, the projection on what W uses. In that, a singular value of a thousandth of W's norm is right
    to a millionth, and one below a millionth counts as zero.

    Args:
        weight: W, [C, D].
    """
    basis = weight.detach().nan_to_num(0.0, 0.0, 0.0).mT
    basis = basis / basis.norm().clamp(min=torch.finfo(weight.dtype).tiny)
    for _ in range(NEWTON_SCHULZ_STEPS):
        basis = 1.5 * basis - 0.5 * basis @ (basis.mT @ basis)
    if basis.shape[1] > basis.shape[0]:  # more classes than features
        basis = basis @ basis.mT
    found: Tensor = basis.contiguous()
    return found


class Projection(nn.Module):
    """The basis V of an output layer, computed again every `refresh` batches.

    V is saved: a run that continues from a checkpoint continues with the same V. V is not a buffer, because ranks that
    mix their models mix buffers, and the mean of two bases is not a basis. When the model is pruned, V is discarded.

    Args:
        refresh: The number of batches that use one V.
    """

    def __init__(self, refresh: int) -> None:
        super().__init__()
        self.refresh = check_count("refresh", refresh)
        self.basis: Tensor | None = None
        self.age = 0
        """Number of batches that have used the basis."""

    def forward(self, weight: Tensor) -> Tensor:
        """Return V for the next batch.

        Args:
            weight: The current W, [C, D].
        """
        basis, shape = self.basis, (weight.shape[1], min(weight.shape))
        if basis is None or self.age >= self.refresh or basis.shape != shape:
            basis, self.age = row_space(weight), 0
        self.basis = basis.to(weight)  # changes only after a checkpoint, or a move of the model
        self.age += 1
        return self.basis

    def forget(self) -> None:
        """Discard V; the next batch computes a new one."""
        self.basis, self.age = None, 0

    def get_extra_state(self) -> Tensor:
        """Return [2 + D r], float64: the age, the number r of columns, and the basis."""
        basis = self.basis
        if basis is None:
            return torch.zeros(2, dtype=torch.float64, device="cpu")
        head = torch.tensor([self.age, basis.shape[1]], dtype=torch.float64, device="cpu").to(basis.device)
        return torch.cat([head, basis.double().flatten()])

    def set_extra_state(self, state: Tensor) -> None:
        """Restore what :meth:`get_extra_state` returned, of any size."""
        age, columns = (int(each) for each in state[:2].tolist())
        self.age, self.basis = age, None
        if columns:
            self.basis = state[2:].view(-1, columns).clone()

    def extra_repr(self) -> str:
        """Return the refresh interval, for the printed model."""
        return f"refresh={self.refresh}"
