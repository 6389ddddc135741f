"""The `norm` method: structured pruning by the norms of penalized weights."""

from typing import TYPE_CHECKING, Annotated, Literal

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.sizes import UnitKind
from structlearn.arguments.used_values import IfNull
from structlearn.methods.facts import Context, OptionProblems
from structlearn.methods.method import Setting, is_torch_sgd
from structlearn.methods.options import Flag, Fraction, NonNegative, section
from structlearn.methods.unit_pruning import PlainPenaltyPruning, units_field

if TYPE_CHECKING:
    from torch.optim import Optimizer

    from structlearn.pruning.pruner import StrengthPruner
    from structlearn.structure import Structure


@section
class norm(PlainPenaltyPruning):
    """Penalize the weights, and remove the units whose weights have a small norm.

    The weights of an attention head count as one group. With BatchNorms and without proximal steps, the penalty makes
    hardly any unit small; a `target` then removes units by their ranking.

    Give a `target` or a `strength`. With a `target`, the default optimizer is `auto`, unless `proximal` is true.
    """

    name: Literal["norm"] = "norm"
    units: Annotated[tuple[UnitKind, ...], *units_field("channels", "heads", "width")] = ("channels", "heads", "width")
    penalty: Literal["l2", "l1", "group_lasso", "sparse_group_lasso", "reversed_group_lasso"] = defaults.PRUNING_PENALTY
    """Penalty: the sum of squares (l2), of absolute values (l1), of the 2-norms of each unit's incoming weights
    (group_lasso), a mixture of the last two (sparse_group_lasso), or of the 2-norms of each unit's outgoing weights
    (reversed_group_lasso)."""
    strength: NonNegative | None = 1e-3
    """Factor of the penalty in the loss of a mini-batch; null: 1 over the number of training samples. It has its
    default only beside a `target`."""
    factors: Literal["usual", "bayesian", "balanced"] = "balanced"
    """Factor of each layer, which multiplies `strength`. usual: 1, and for norms the square root of the number of
    weights in them; bayesian: by the layer's size, so that the penalty is a prior from which weights could be drawn.
    The formulas are those of ``penalties``. Both are as published. balanced: as usual, but with C > 10 outputs, the
    output layer's factor is multiplied by 10 / C, and a `target` raises the strength less far."""
    threshold: NonNegative = defaults.PRUNING_THRESHOLD
    """Remove a unit when its incoming weights (reversed_group_lasso: its outgoing ones) have a 2-norm of at most
    this."""
    proximal: Flag | None = None
    """Apply the penalty by a proximal step after each optimizer step, instead of through the gradient. Weights then
    become exactly 0; with the gradient, their norms hover above the threshold. Needs ``optimizer: {name: sgd}``, and a
    penalty other than l2; null: true where possible.
    """
    mix: Annotated[Fraction | None, IfNull(reason="it is for the penalty sparse_group_lasso")] = None
    """With `penalty: sparse_group_lasso`, the weight of l1 in the mixture; null: 0.5."""

    @property
    def l1_share(self) -> float:
        """The option `mix`, or its default."""
        return defaults.SPARSE_GROUP_LASSO_MIX if self.mix is None else self.mix

    def shrinks(self, *, sgd: bool) -> bool:
        """Return whether the method takes proximal steps: by default, whenever the optimizer allows them."""
        return sgd and self.penalty != "l2" if self.proximal is None else self.proximal

    def own_problems(self, context: Context) -> OptionProblems:
        """Also refuse `mix` for a penalty that is no mixture."""
        yield from super().own_problems(context)
        if self.mix is not None and self.penalty != "sparse_group_lasso":
            yield "mix", f"it is for the penalty sparse_group_lasso, not for {self.penalty}; leave it out"

    def _pruner(self, structure: "Structure", setting: Setting, optimizer: "Optimizer") -> "StrengthPruner":
        from structlearn.pruning import Norm

        return Norm(
            structure, penalty=self.penalty, strength=setting.share(self.strength), factors=self.factors,
            threshold=self.threshold, proximal=self.shrinks(sgd=is_torch_sgd(optimizer)),
            mix=self.l1_share, **self._phase_options(optimizer),
        )  # fmt: skip
