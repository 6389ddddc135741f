"""The method that stands for a user's `CustomPruner` in a training."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from structlearn.arguments.method_defaults import PRUNING_PATIENCE
from structlearn.arguments.sizes import UnitKind
from structlearn.methods.method import Setting
from structlearn.methods.options import Count, section
from structlearn.methods.unit_pruning import UnitRemoval

if TYPE_CHECKING:
    from torch.optim import Optimizer

    from structlearn.pruning.custom_pruner import CustomPruner
    from structlearn.pruning.pruner_adapter import PrunerAdapter
    from structlearn.structure import Structure


@section
class StoppingRule:
    """The phases of Wolinski 2020, for a custom pruner.

    Pruning ends when neither the number of units nor the validation score has improved for `patience` epochs.
    Fine-tuning follows, without the pruner's `plan` and its hooks of steps and epochs. Its first two plateaus each
    divide the learning rate by 10, and the third ends the run. The best model is chosen among its epochs.
    """

    patience: Count = PRUNING_PATIENCE
    """Epochs without improvement that make a plateau."""
    patience_from_epoch: Count = 1
    """First epoch that counts for it. Raise this if a plateau could end pruning before the first cut."""


@dataclass(frozen=True, kw_only=True)
class CustomPrunerMethod(UnitRemoval):
    """Prunes at the ends of epochs, as a checked :class:`~structlearn.CustomPruner` says."""

    name: str
    custom: "CustomPruner"
    units: tuple[UnitKind, ...] = ("channels",)
    total_epochs: int | None = None
    stopping_rule: StoppingRule | None = None

    def prune(self, structure: "Structure", setting: Setting, optimizer: "Optimizer") -> "PrunerAdapter":
        """Return the pruner for the model."""
        from structlearn.pruning.phased_adapter import PhasedAdapter
        from structlearn.pruning.pruner_adapter import PrunerAdapter

        rule = self.stopping_rule
        if rule is None:
            return PrunerAdapter(structure, self.custom, self.total_epochs)
        return PhasedAdapter(structure, self.custom, self.total_epochs, rule.patience, rule.patience_from_epoch)
