"""The `budget` method: structured pruning to a given size."""

from typing import TYPE_CHECKING, Annotated, Literal

from pydantic import Field

from structlearn.methods.method import Setting
from structlearn.methods.options import section
from structlearn.methods.size_target import AnySize, SizeTarget
from structlearn.methods.unit_pruning import UnitRemoval

if TYPE_CHECKING:
    from torch.optim import Optimizer

    from structlearn.budget import BudgetPruner
    from structlearn.structure import Structure


@section
class budget(UnitRemoval, SizeTarget):
    """Prunes the model to a size early in training, by removing the units that the loss needs least for their cost."""

    name: Literal["budget"] = "budget"
    sizes: Annotated[tuple[AnySize, ...], Field(max_length=16)] = ()
    """Several sizes from one run, the largest first: the model is pruned to each and then fine-tuned. They are FLOPs,
    unless `parameters` or `latency` is given, which is then the last size."""

    @property
    def size_target(self) -> SizeTarget:
        """The size to prune to."""
        return self

    def _earlier_sizes(self) -> tuple[float | str, ...]:
        return self.sizes

    def prune(self, structure: "Structure", setting: Setting, optimizer: "Optimizer") -> "BudgetPruner":
        """Return the pruner for the model."""
        from structlearn.budget import BudgetPruner

        return BudgetPruner(*self.limit_and_schedule(structure, setting))
