"""ScaLP: scaled layers, a penalty on their weights, and units that are sorted and cut (Wolinski 2020, section 3.4)."""

from math import sqrt
from typing import Final, Literal

import torch
from torch import Tensor

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.checks import check_choice
from structlearn.penalties import L1, L2, GroupLasso, Penalty
from structlearn.penalties.penalty import check_proximal
from structlearn.pruning.connection_strengths import JudgedSets
from structlearn.pruning.pruner import PenaltyPruner, Verdict
from structlearn.pruning.rescale_after_cut import scaled_layers
from structlearn.pruning.unit_weight_groups import group_by_unit, penalized_weights
from structlearn.scala import many_outputs
from structlearn.scala.layer_conversion import adapted_outputs
from structlearn.structure import Structure
from structlearn.torch_utils.reductions import upcast

ScaledPenalty = Literal["l2", "l1", "group_lasso"]
PENALTIES: Final = ("l2", "l1", "group_lasso")


class ScaLP(PenaltyPruner):
    """Pruning with scaled layers: units late in the scaling's sequence are harder to use, and are cut.

    Before the training loop of :class:`structlearn.pruning.Pruner`::

        model = structlearn.scala.adopt(model, scaling="sqrt_log")
        structure = Structure(model, images[:2])
        pruner = ScaLP(structure, penalty="group_lasso", strength=1e-6)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)

    The penalty is on w~, the trained weights of a scaled layer. The effective weights are w = sigma w~, so units with a
    small sigma are penalized more. All layers are penalized, also the first and the last one (Wolinski 2020,
    proposition 3):

    | penalty | its value |
    |---|---|
    | "l2" | sum w~^2 |
    | "l1" | sum of abs(w~) |
    | "group_lasso" | sum over units of the 2-norm of the outgoing w~; with `group_factor`, times sqrt(their number) |

    Biases, normalizations and depthwise kernels are not penalized. A group holds a unit's outgoing weights in all
    layers; the model's inputs are groups, too, but are never cut. Layers without a scaling (an LSTM's, say) have
    sigma = 1.

    After an epoch, sets of units are judged from the last to the first. Units are sorted by m, the 2-norm of their
    outgoing w (for "l1" the 1-norm), the largest first. Units whose average mbar is below `threshold` are cut: with #
    outgoing weights, mbar^2 = m^2 / # (for "l1" mbar = m / #). Weights towards units that are cut at the same time do
    not count. Then the layers get new scalings, and the function stays
    (:func:`structlearn.pruning.rescale_after_cut.rescale_cut_layers`).

    If units go into one layer, this order has the least penalty (Wolinski 2020, propositions 4 and 5); if they go into
    several, they are sorted by their weights in all of them. In a chain of layers this is algorithm 3 of Wolinski 2020.
    In residual sums and recurrent cells, weights from a set into itself, or into an earlier set, count in full.

    Wolinski 2020 uses the learning rate 1. For VGG19 on CIFAR-10 with the group Lasso the strengths are 1.38e-5,
    1.38e-6 (the best) and 1.38e-7 (table 3.2). They need `group_factor`: without it, they are 68 times too weak for
    the wide layers.

    Args:
        structure: Structure of a model with scaled layers; made after :func:`structlearn.scala.adopt`.
        penalty: "l2", "l1" or "group_lasso".
        strength: lambda; the penalty is added to the mean loss of a batch.
        threshold: epsilon in Wolinski 2020, which gives no value here; 0.001 is that of section 4.8.1.
        proximal: See :class:`structlearn.pruning.pruner.PenaltyPruner`.
        patience: Epochs without an improvement that end a phase; 50 in Wolinski 2020.
        min_factor: See :class:`structlearn.pruning.Pruner`.
        group_factor: Multiply each norm of "group_lasso" by the square root of its group's current size (Wolinski
            2020, section 3.5.3). Unused weights then reach zero after 1 / (rate x strength) steps, at any width.

    Raises:
        ValueError: an unknown penalty, a number out of its range, proximal steps with "l2", which make no exact zeros,
            `group_factor` without groups, or a model without scaled layers or without trained weights.
    """

    sorts = True

    def __init__(
        self,
        structure: Structure,
        *,
        penalty: ScaledPenalty = defaults.PRUNING_PENALTY,
        strength: float,
        threshold: float = defaults.PRUNING_THRESHOLD,
        proximal: bool = False,
        patience: int = defaults.PRUNING_PATIENCE,
        min_factor: float | None = None,
        group_factor: bool = False,
    ) -> None:
        check_choice("penalty of ScaLP", penalty, PENALTIES)
        check_proximal(penalty, proximal=proximal)
        if group_factor and penalty != "group_lasso":
            raise ValueError(f"group_factor is for the penalty group_lasso, not for {penalty}; leave it out")
        super().__init__(
            structure, strength=strength, threshold=threshold, proximal=proximal, patience=patience,
            min_factor=min_factor,
        )  # fmt: skip
        self.penalty_name = penalty
        self.group_factor = group_factor
        self._layers = {f"{name}.weight": layer for name, layer in scaled_layers(structure.model).items()}
        if not self._layers:
            raise ValueError(
                "ScaLP needs scaled layers, and this network has none; call structlearn.scala.adopt(model) "
                "before Structure(model, example)"
            )
        penalized_weights(structure)

    @property
    def max_pressure(self) -> float:
        """The largest useful ratio between the norms of the penalty's gradient and the loss's."""
        return many_outputs.max_pressure(adapted_outputs(self.structure.model))

    def _acting_strength(self) -> float:
        layer = next(iter(self._layers.values()))  # all have the same form
        if self.is_steered or not layer.adapts_to_outputs:
            return self.strength
        return self.strength * many_outputs.strength_scale(layer.model_outputs)

    def _build_penalty(self) -> Penalty:
        weights = penalized_weights(self.structure)
        tensors = [weight.tensor for weight in weights]
        if self.penalty_name == "group_lasso":
            groups = group_by_unit(self.structure, weights, "in")
            return GroupLasso(tensors, groups, groups.sizes.sqrt() if self.group_factor else None)
        return L1(tensors) if self.penalty_name == "l1" else L2(tensors)

    @torch.no_grad()
    def cut_level(self, name: str) -> float:
        """Return the norm of a unit's outgoing weights whose average is the threshold."""
        count = int(JudgedSets(self.structure).strengths(name, "in", self._effective_magnitude).counts.max())
        return self.threshold * (count if self.penalty_name == "l1" else sqrt(count))

    def _verdict(self, name: str, judged: JudgedSets) -> Verdict:
        sums, counts = judged.strengths(name, "in", self._effective_magnitude)
        used = counts > 0
        means = torch.where(used, sums / counts, torch.inf)
        if self.penalty_name == "l1":
            return Verdict(sums, means < self.threshold)
        return Verdict(sums.sqrt(), means.sqrt() < self.threshold)

    def _effective_magnitude(self, name: str, tensor: Tensor) -> Tensor:
        effective = upcast(self._layers[name].effective()) if name in self._layers else tensor
        return effective.abs() if self.penalty_name == "l1" else effective.square()
