"""What the optimizer has changed in a rank's last step."""

import torch
from torch import Tensor

from structlearn.hpc.exchange.messages.flat_weights import FlatWeights


class LastStep:
    """Measures the change of the weights between :meth:`begin` and :meth:`end`, in two bytes a weight.

    A step is too small a part of a weight to survive rounding to bfloat16. So this stores the weights' difference from
    an anchor, which is the size of a few steps.

    Args:
        weights: the weights. The first step begins now.
        anchor: blocks that are close to them, and do not change during a step.

    Attributes:
        change: the blocks of the change, from :meth:`end` until the next :meth:`begin`.
    """

    def __init__(self, weights: FlatWeights, anchor: Tensor) -> None:
        self._weights, self._anchor = weights, anchor
        self.change = weights.zeros(torch.bfloat16)
        self.begin()

    def begin(self) -> None:
        """Note the weights before a step."""
        for bucket in self._weights.buckets:
            self.change[bucket.rows] = self._weights.difference(bucket, self._anchor)

    def end(self) -> None:
        """Compute the change."""
        for bucket in self._weights.buckets:
            self.change[bucket.rows] = self._weights.difference(bucket, self._anchor).sub_(self.change[bucket.rows])
