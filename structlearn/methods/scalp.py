"""The `scalp` method: structured pruning with ScaLa's scaling layers."""

from typing import TYPE_CHECKING, Annotated, Literal

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.sizes import UnitKind
from structlearn.methods.facts import Context, OptionProblems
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

    Train with ``optimizer: {name: sgd, lr: 1, momentum: 0}``. In a transformer it removes hidden units and heads; heads
    stay if the model computes their size from the width.

    With a `target`, keep the default `scaling`. Give AdamW a rate near 0.01.

    A run has its usual default optimizer. In your own loop, a `target` makes `auto` the default. There it stays SGD for
    a pretrained model, if an option of the optimizer is given, beside what `auto` refuses (`ema`, `swa`, proximal
    steps), and with an exchange like `gossip`.
    """

    name: Literal["scalp"] = "scalp"
    units: Annotated[tuple[UnitKind, ...], *units_field("channels", "heads")] = ("channels", "heads")
    penalty: Literal["l2", "l1", "group_lasso"] = defaults.PRUNING_PENALTY
    """Penalty: the sum of squares (l2), of absolute values (l1), or of the 2-norms of each unit's outgoing weights
    (group_lasso)."""
    strength: NonNegative = 3e-3
    """Factor of the penalty in the loss of a mini-batch. Without a `target`, the form for many outputs (`init_std`)
    lowers it, to a tenth from 1,000 outputs on."""
    threshold: NonNegative = defaults.PRUNING_THRESHOLD
    """Remove a unit when the average size of its scaled outgoing weights is below this: the root of their mean square,
    or with `penalty: l1` the mean of their absolute values."""
    proximal: Flag = False
    """Apply the penalty by a proximal step after each optimizer step, instead of through the gradient. Weights then
    become exactly 0. Needs ``optimizer: {name: sgd}``, and a penalty other than l2.
    """
    group_factor: Flag = False
    """With `penalty: group_lasso`, multiply each unit's norm by the square root of the number of its outgoing weights,
    as in section 3.5.3 of Wolinski 2020. His strengths, such as 1.38e-6 for VGG19, need it. Give a `strength` with it:
    from `init_std: 1`, plain SGD takes unused weights to zero in 1 / (lr x strength) steps."""

    @property
    def prefers_auto(self) -> bool:
        """Whether there is a `target`. Under SGD, scaled layers have learned too little when their units are judged."""
        return self.target is not None

    def own_problems(self, context: Context) -> OptionProblems:
        """Also refuse `group_factor` for a penalty without groups."""
        yield from super().own_problems(context)
        if self.group_factor and self.penalty != "group_lasso":
            yield "group_factor", f"it is for the penalty group_lasso, not for {self.penalty}; leave it out"

    def optimizer_warning(self, optimizer: "Optimizer") -> str:
        """Warn of a `target` under Alrao-SGD. A unit's outgoing weights have the rates of all units that it feeds."""
        from structlearn import alrao

        if self.target is None or not isinstance(optimizer, alrao.SGD):
            return ""
        return (
            "Alrao's low and clipped rates slow down the penalty of scalp, so a target raises its strength until "
            "needed weights shrink too, and the score can fall far until fine-tuning; allow more steps, or use the "
            "optimizer auto or the method budget"
        )

    def shrinks(self, *, sgd: bool) -> bool:
        """Return whether the method takes proximal steps."""
        return self.proximal

    def _pruner(self, structure: "Structure", setting: Setting, optimizer: "Optimizer") -> "StrengthPruner":
        from structlearn.pruning import ScaLP
        from structlearn.pruning.rescale_after_cut import scaled_layers

        if not scaled_layers(structure.model):
            raise ValueError(
                "it penalizes linear layers and convolutions, and the only one here is the output layer, which Alrao "
                "replaces by its heads; take another optimizer, or another method, such as budget"
            )
        return ScaLP(
            structure, penalty=self.penalty, strength=self.strength, threshold=self.threshold,
            proximal=self.shrinks(sgd=is_torch_sgd(optimizer)), group_factor=self.group_factor,
            **self._phase_options(optimizer),
        )  # fmt: skip
