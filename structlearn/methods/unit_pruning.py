"""Base classes of the structured pruning methods, with their common options."""

from typing import TYPE_CHECKING, Any

from structlearn import method_defaults as defaults
from structlearn.methods.method import Method
from structlearn.methods.options import Count, Flag, Positive, section

if TYPE_CHECKING:
    from torch.optim import Optimizer

    from structlearn.methods.size_target import SizeTarget

MIN_LR = 1e-7
"""Learning rate below which pruning without fine-tuning ends by default (ShrinkNets draft, section 4.1.1)."""


class UnitRemoval(Method):
    """A method that removes units from the model during training."""

    key = "pruning"

    @property
    def size_target(self) -> "SizeTarget | None":
        """The size to prune to, by cuts between steps; None if the method cuts at the ends of epochs."""
        return None

    def shrinks(self, *, sgd: bool) -> bool:
        """Return whether the method takes proximal steps, given whether the optimizer is torch's SGD."""
        return False


@section
class UnitPruning(UnitRemoval):
    """Keys common to the structured pruning methods that have a penalty.

    :class:`structlearn.pruning.Pruner` describes the two phases.
    """

    patience: Count = defaults.PRUNING_PATIENCE
    """Epochs without improvement that end pruning, and then each of the three stages of fine-tuning. Each stage has a
    tenth of the learning rate of the stage before. `schedule` multiplies the rate, too: leave it constant."""
    fine_tuning: Flag = True
    """Fine-tune the model once pruning no longer improves it. false: prune to the end, as ShrinkNets was published.
    The learning rate is then divided by 10 after every `patience` epochs without a better validation accuracy, and
    training ends where it would fall below `min_lr`."""
    min_lr: Positive | None = None
    """With `fine_tuning: false`, the minimum learning rate; null: 1e-7."""
    every_epochs: Count = 1
    """Number of epochs between two removals of units."""
    absorb: Flag = False
    """Add the contribution of removed units to the biases of the next layers, if it is constant on validation samples
    (as for a unit whose incoming weights are 0)."""
    until_epoch: Count | None = None
    """Last epoch of pruning, if `patience` has not ended it earlier; fine-tuning follows. null: only `patience` ends
    it. A run of three epochs or more that sets neither key prunes for 70 % of its initial `epochs`.
    """

    def _phase_options(self, optimizer: "Optimizer") -> dict[str, Any]:
        """Return the pruner's arguments that determine when its phases end."""
        if self.fine_tuning:
            if self.min_lr is not None:
                raise ValueError("min_lr is for fine_tuning=False; leave it out")
            if self.until_epoch is not None and self.until_epoch < self.every_epochs:
                raise ValueError(
                    f"until_epoch is {self.until_epoch}, but units are first removed after epoch {self.every_epochs} "
                    f"(every_epochs); give that or more"
                )
            return {"patience": self.patience}
        if self.until_epoch is not None:
            raise ValueError("until_epoch is where fine-tuning begins, and fine_tuning is False; leave it out")
        least = MIN_LR if self.min_lr is None else self.min_lr
        first = max(float(group["lr"]) for group in optimizer.param_groups)
        if first <= least:
            raise ValueError(f"the learning rate is {first:g} at first, and min_lr {least:g}; give a smaller min_lr")
        return {"patience": self.patience, "min_factor": least / first}
