"""The weights that the ranks of local SGD agree on, and DiLoCo's outer optimizer that moves them."""

from typing import Any

from torch import Tensor

from structlearn.hpc.exchange.messages.flat_layout import CutTransform
from structlearn.hpc.exchange.messages.flat_weights import Bucket, FlatWeights
from structlearn.methods.exchange import local_sgd


class OuterOptimizer:
    """SGD with Nesterov momentum whose negative gradient is the ranks' mean change (Douillard et al. 2023).

    With a rate of 1 and no momentum it adds the mean change, which is plain averaging.

    Args:
        weights: the model's trained weights.
        anchor: the weights after the last outer step, the same on all ranks.
        options: the section ``exchange``.
    """

    def __init__(self, weights: FlatWeights, anchor: Tensor, options: local_sgd) -> None:
        self.weights, self.anchor, self._options = weights, anchor, options
        self._velocity = weights.zeros() if options.outer_momentum else None

    @classmethod
    def load(cls, weights: FlatWeights, options: local_sgd, state: dict[str, Any]) -> "OuterOptimizer":
        """Resume from the :meth:`state_dict` of any number of ranks."""
        outer = cls(weights, weights.zeros(), options)
        for rows in (bucket.rows for bucket in weights.buckets):  # the padding after them depends on the ranks
            outer.anchor[rows] = state["anchor"][rows]
            if outer._velocity is not None and state["velocity"] is not None:
                outer._velocity[rows] = state["velocity"][rows]
        return outer

    def step(self, bucket: Bucket, change: Tensor) -> Tensor:
        """Move a bucket of the anchor, given the ranks' mean change, which is overwritten. Return the move."""
        lr, momentum = self._options.outer_lr, self._options.outer_momentum
        if self._velocity is not None:
            change.add_(self._velocity[bucket.rows].mul_(momentum).add_(change), alpha=momentum)
        self.anchor[bucket.rows].add_(change if lr == 1 else change.mul_(lr))
        return change

    def step_from_mean(self) -> None:
        """Step, given that the model holds the ranks' mean weights, and give it the new anchor."""
        self.weights.check_frozen()
        for bucket in self.weights.buckets:
            self.step(bucket, self.weights.difference(bucket, self.anchor))
            self.weights.assign_(bucket, self.anchor[bucket.rows])

    def restructure(self, cut: CutTransform) -> None:
        """Prune the anchor and the momentum, after the model."""
        before, self.weights = self.weights, self.weights.after_cut()
        self.anchor = self.weights.carry(self.anchor, before, cut)
        if self._velocity is not None:
            self._velocity = self.weights.carry(self._velocity, before, cut, is_change=True)

    def state_dict(self) -> dict[str, Any]:
        """Return the anchor and the momentum."""
        return {"anchor": self.anchor, "velocity": self._velocity}
