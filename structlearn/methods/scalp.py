"""The `scalp` method: structured pruning with ScaLa's scaling layers."""

from typing import TYPE_CHECKING, Annotated, Literal

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.sizes import UnitKind
from structlearn.methods.method import Setting, is_torch_sgd
from structlearn.methods.options import Flag, NonNegative, section
from structlearn.methods.scala import Scaled
from structlearn.methods.unit_pruning import UnitPruning, units_field

if TYPE_CHECKING:
    from torch.optim import Optimizer

    from structlearn.pruning.pruner import StrengthPruner
    from structlearn.structure import Structure


@section
class scalp(UnitPruning, Scaled):
    """ScaLP: ScaLa with a penalty on the scaled weights. Units with small outgoing weights are removed.

    Train with ``optimizer: {name: sgd, lr: 1, momentum: 0}``. To reach a `target`, use ``init_std: 0.1``, keep the
    default `scaling`, and give AdamW a rate near 0.01. In a transformer it removes hidden units and heads; heads stay
    if the model computes their size from the width.
    """

    name: Literal["scalp"] = "scalp"
    units: Annotated[tuple[UnitKind, ...], *units_field("channels", "heads")] = ("channels", "heads")
    penalty: Literal["l2", "l1", "group_lasso"] = defaults.PRUNING_PENALTY
    """Penalty: the sum of squares (l2), of absolute values (l1), or of the 2-norms of each unit's outgoing weights
    (group_lasso)."""
    strength: NonNegative = 3e-3
    """Factor of the penalty in the loss of a mini-batch."""
    threshold: NonNegative = defaults.PRUNING_THRESHOLD
    """Remove a unit when the average size of its scaled outgoing weights is below this: the root of their mean square,
    or with `penalty: l1` the mean of their absolute values."""
    proximal: Flag = False
    """Apply the penalty by a proximal step after each optimizer step, instead of through the gradient. Weights then
    become exactly 0. Needs ``optimizer: {name: sgd}``, and a penalty other than l2.
    """

    def shrinks(self, *, sgd: bool) -> bool:
        """Return whether the method takes proximal steps."""
        return self.proximal

    def _pruner(self, structure: "Structure", setting: Setting, optimizer: "Optimizer") -> "StrengthPruner":
        from structlearn.pruning import ScaLP

        return ScaLP(
            structure, penalty=self.penalty, strength=self.strength, threshold=self.threshold,
            proximal=self.shrinks(sgd=is_torch_sgd(optimizer)), **self._phase_options(optimizer),
        )  # fmt: skip
