"""Several regularizers of one model, as one."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence

    from torch import Tensor

    from structlearn.regularizers.regularizer import Regularizer


class Regularizers:
    """All regularizers of a model. Their state is in its buffers.

    Args:
        each: The regularizers, any number of them, in the order in which they were attached.
    """

    def __init__(self, each: Sequence[Regularizer] = ()) -> None:
        self.each = list(each)
        self.heard = False
        """Whether :meth:`added` was called since this was last set to False."""

    def targets(self, targets: Tensor) -> Tensor:
        """Return the targets of a training step, as changed by the regularizers."""
        for each in self.each:
            targets = each.targets(targets)
        return targets

    def added(self, loss: Tensor, targets: Tensor) -> Tensor:
        """Return the task's loss of the last batch, with the terms that the regularizers add."""
        self.heard = True
        for each in self.each:
            if (term := each.loss(targets)) is not None:
                loss = loss + term
        return loss

    def restructured(self) -> None:
        """Tell the regularizers that the model was pruned."""
        for each in self.each:
            each.restructured()

    def remove(self) -> None:
        """Remove the regularizers from the model."""
        for each in reversed(self.each):
            each.remove()
