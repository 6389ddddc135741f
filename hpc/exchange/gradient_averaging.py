"""What plain all-reduce and PowerSGD have in common."""

import torch

from structlearn.hpc.exchange.strategy import Exchange


class GradientAveraging(Exchange):
    """Base class of the strategies of ``sync``, whose ranks may take unequal shares of a step's batches."""

    relative_share = 1.0
    """This rank's batches in a step, over the mean of all ranks. Only `balance` changes it."""

    def _to_consensus(self, values: list[torch.Tensor]) -> None:
        """Weight the ranks by their shares. Running statistics then lag as many steps behind as with equal ones."""
        if self.relative_share != 1:
            with torch.no_grad():
                torch.foreach.mul_(values, self.relative_share)
        super()._to_consensus(values)
