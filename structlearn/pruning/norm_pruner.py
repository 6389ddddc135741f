"""Pruning by the norms of unscaled weights, with the usual penalties (Wolinski 2020, sections 3.5.3, 4.5 and 4.8.1)."""

from typing import Any, Final, Literal

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.checks import check_choice
from structlearn.migrations.method_states import upgrade_norm_state
from structlearn.penalties import L1, L2, GroupLasso, Penalty, SparseGroupLasso
from structlearn.penalties.layer_factors import FACTOR_RULES, Rule, group_norm_factors, l1_factor, l2_factor
from structlearn.penalties.penalized_layers import Side, Weight, batch_norm_scales
from structlearn.penalties.penalty import check_proximal
from structlearn.pruning.connection_strengths import JudgedSets
from structlearn.pruning.pruner import PenaltyPruner, Verdict
from structlearn.pruning.unit_weight_groups import (
    count_model_outputs,
    group_by_unit,
    inputs_by_group,
    mean_by_group,
    penalized_weights,
)
from structlearn.scala import many_outputs
from structlearn.structure import Structure

NormPenalty = Literal["l2", "l1", "group_lasso", "sparse_group_lasso", "reversed_group_lasso"]
PENALTIES: Final = ("l2", "l1", "group_lasso", "sparse_group_lasso", "reversed_group_lasso")
NORMALIZED_PRESSURE: Final = 0.03
"""A BatchNorm undoes the shrinking of the weights before it. A strong subgradient then acts like a learning rate that
is too high, and makes no unit small."""


class Norm(PenaltyPruner):
    """Pruning by a penalty on weights: units with small norms are cut (Wolinski 2020, section 4.8.1).

    | penalty | its value | a unit is judged by |
    |---|---|---|
    | "l2" | sum f w^2 | its incoming weights |
    | "l1" | sum f abs(w) | its incoming weights |
    | "group_lasso" | sum over units of f times the norm of the incoming weights | its incoming weights |
    | "sparse_group_lasso" | `mix` times l1 plus 1 - `mix` times group_lasso | its incoming weights |
    | "reversed_group_lasso" | sum over units of f times the norm of the outgoing ones | its outgoing weights |

    The factors f are those of :mod:`structlearn.penalties.layer_factors`: "usual" (1, or the square root of the group's
    size) or "bayesian" (derived from priors in Wolinski 2020). They depend on P, the number of a unit's incoming
    weights. It is counted over all tensors of the unit together, but for l2, l1 and outgoing weights in each tensor
    separately. All layers are penalized: the model's outputs and inputs are groups, too, but are never cut. Biases,
    normalizations and depthwise kernels are not penalized.

    "balanced" is "usual", but with C > 10 outputs the output layer's factors are multiplied by 10 / C. The loss's pull
    on the weights of one output falls as 1 / C, so the usual factors erase the output layer of 1,000 classes.

    Norms are 2-norms, and not averaged. A unit's weights are those in all layers that its set ties together: a channel
    of a residual sum is cut when the weights of all its terms are small. With the reversed group Lasso, weights towards
    units that are cut at the same time do not count.

    A unit whose incoming weights are zero may still have a constant output from its bias; it is removed with the unit.

    Wolinski 2020 (sections 4.8.1 and 4.8.2) uses the threshold 0.001. Strengths are from 1e-6 to 10^-2.5 in steps of
    10^0.5 for the usual factors, and from 10^-2.5 to 10^0.5 over the number of training samples for the Bayesian ones.
    The learning rate is tuned for each, between 1e-4 and 1e-2.

    Args:
        structure: Structure of the model.
        penalty: See above.
        strength: lambda; the penalty is added to the mean loss of a batch.
        factors: Rule for f, see above; f is computed again after each cut.
        threshold: Units whose norm is at most this are cut.
        proximal: See :class:`structlearn.pruning.pruner.PenaltyPruner`. With SGD it should be True (except for
            "l2", which makes no exact zeros). With subgradients, norms hover above the threshold, the further the
            larger the learning rate, and far fewer units are cut
            (``experiments/reproductions/wolinski/pruning_pareto`` has both).
        mix: Weight of the L1 penalty in the sparse group Lasso, alpha in Wolinski 2020, where it is 0.5. The other
            penalties do not use it.
        patience: Epochs without an improvement that end a phase; 50 in Wolinski 2020.
        min_factor: See :class:`structlearn.pruning.Pruner`.

    Raises:
        ValueError: an unknown penalty or rule, a number out of its range, proximal steps with "l2", which make no exact
            zeros, or a model without trained weights.
    """

    def __init__(
        self,
        structure: Structure,
        *,
        penalty: NormPenalty = defaults.PRUNING_PENALTY,
        strength: float,
        factors: Rule | Literal["balanced"] = defaults.NORM_FACTORS,
        threshold: float = defaults.PRUNING_THRESHOLD,
        proximal: bool = False,
        mix: float = defaults.SPARSE_GROUP_LASSO_MIX,
        patience: int = defaults.PRUNING_PATIENCE,
        min_factor: float | None = None,
    ) -> None:
        check_choice("penalty", penalty, PENALTIES)
        check_choice("rule for factors", factors, (*FACTOR_RULES, "balanced"))
        check_proximal(penalty, proximal=proximal)
        if not 0 <= mix <= 1:
            raise ValueError(
                f"mix is the share of the L1 penalty, from 0 to 1, got {mix!r}; use 0.5, as in Wolinski 2020"
            )
        super().__init__(
            structure, strength=strength, threshold=threshold, proximal=proximal, patience=patience,
            min_factor=min_factor,
        )  # fmt: skip
        self.penalty_name, self.factors, self.mix = penalty, factors, float(mix)
        self._outputs = max(count_model_outputs(structure, weight) for weight in penalized_weights(structure))

    @property
    def side(self) -> Side:
        """Weights that a unit is judged by: "out" for the incoming ones, "in" for the outgoing ones."""
        return "in" if self.penalty_name == "reversed_group_lasso" else "out"

    @property
    def max_pressure(self) -> float:
        """The largest useful ratio between the norms of the penalty's gradient and the loss's."""
        is_normalized = bool(batch_norm_scales(self.structure.model))
        pressure = NORMALIZED_PRESSURE if is_normalized and not self.proximal else super().max_pressure
        return min(pressure, many_outputs.max_pressure(self._outputs)) if self.factors == "balanced" else pressure

    def rule_state(self) -> dict[str, Any]:
        """Return whether the factors are "balanced"."""
        return {"is_balanced": self.factors == "balanced"}

    def load_rule_state(self, state: dict[str, Any]) -> None:
        """Continue with the usual factors if the saved training has had them."""
        if self.factors == "balanced" and not upgrade_norm_state(state)["is_balanced"]:
            self.factors, self._built = "usual", None

    def _build_penalty(self) -> Penalty:
        weights = penalized_weights(self.structure)
        tensors = [weight.tensor for weight in weights]
        rule: Rule = "bayesian" if self.factors == "bayesian" else "usual"
        if self.penalty_name == "l2":
            return L2(tensors, [l2_factor(rule, weight.inputs) * self._balance(weight) for weight in weights])
        l1 = L1(tensors, [l1_factor(rule, weight.inputs) * self._balance(weight) for weight in weights])
        if self.penalty_name == "l1":
            return l1
        groups = group_by_unit(self.structure, weights, self.side)
        factors = group_norm_factors(rule, inputs_by_group(groups, weights, self.side), groups.sizes)
        factors = factors * mean_by_group(groups, weights, [self._balance(weight) for weight in weights])
        group_lasso = GroupLasso(tensors, groups, factors)
        return SparseGroupLasso(l1, group_lasso, self.mix) if self.penalty_name == "sparse_group_lasso" else group_lasso

    def _balance(self, weight: Weight) -> float:
        """Return what "balanced" multiplies a tensor's usual factor by."""
        outputs = count_model_outputs(self.structure, weight) if self.factors == "balanced" else 0
        return defaults.FEW_OUTPUTS / max(outputs, defaults.FEW_OUTPUTS)

    def _verdict(self, name: str, judged: JudgedSets) -> Verdict:
        norms = judged.strengths(name, self.side, lambda _, tensor: tensor.square()).sums.sqrt()
        return Verdict(norms, norms <= self.threshold)
