"""ShrinkNets as a pruning method: a penalty on switches and weights (ShrinkNets draft, section 3)."""

from typing import Literal

import torch
from torch import Tensor
from torch.optim import Optimizer

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.checks import check_positive
from structlearn.penalties import L1, L2, Penalty
from structlearn.pruning import Verdict
from structlearn.pruning.connection_strengths import JudgedSets
from structlearn.pruning.pruner import StrengthPruner
from structlearn.shrinknets.kill_rules import Threshold
from structlearn.shrinknets.kill_rules import rule as make_rule
from structlearn.shrinknets.switch_layer import Switch
from structlearn.structure import Structure
from structlearn.torch_utils.reductions import accumulation_dtype

RuleName = Literal["threshold", "sign_change", "sign_variance"]


class ShrinkNets(StrengthPruner):
    """Pruning by switches: a penalty pushes them to zero, a rule kills channels, and dead units are cut.

    The penalty is `strength` times the sum of |theta| over all switches, plus `weight_strength` times ||W||_p^p over
    everything else that is trained, biases and normalizations included (ShrinkNets draft, equations 2 and 9). Leave the
    optimizer's own weight decay at 0, as it would act on the switches, too. Without the second term there is no minimum
    (ShrinkNets draft, section A.3): switches would shrink and weights grow forever.

    A unit is cut when all of its switches are dead. Its output was 0 from the step in which they died, so the cut
    (garbage collection in the draft) changes the model's function only if the activation of 0 is not 0, such as a
    sigmoid's 1/2: :func:`structlearn.structure.bias_absorption.absorb_into_biases` keeps that.

    The draft uses strengths on a logarithmic scale from 1e-2 to 1e-7, and Adam. There is no fine-tuning: the learning
    rate is divided by 10 after 5 epochs without a better validation accuracy, until it is below 1e-7. With `patience=5`
    and `min_factor=1e-7 / lr` it is so here.

    Args:
        structure: Structure of a model with switches (:func:`structlearn.shrinknets.adopt`).
        strength: lambda; the penalty is added to the mean loss of a batch.
        weight_strength: lambda_2; above 0.
        p: 1 or 2.
        rule: "sign_variance", "sign_change" or "threshold"; see :mod:`structlearn.shrinknets.kill_rules`.
        memory: g of the rule sign_variance.
        threshold: Level of the rule threshold.
        patience: Epochs without an improvement that end a phase.
        min_factor: See :class:`structlearn.pruning.Pruner`.

    Raises:
        ValueError: a number is out of its range, an unknown rule, or no switch is on units that can be cut.
    """

    def __init__(
        self,
        structure: Structure,
        *,
        strength: float,
        weight_strength: float,
        p: Literal[1, 2] = defaults.SHRINKNETS_POWER,
        rule: RuleName = defaults.SHRINKNETS_RULE,
        memory: float = defaults.SHRINKNETS_GAMMA,
        threshold: float = defaults.PRUNING_THRESHOLD,
        patience: int = defaults.PRUNING_PATIENCE,
        min_factor: float | None = None,
    ) -> None:
        super().__init__(structure, patience=patience, min_factor=min_factor)
        self.strength = check_positive("strength", strength, zero=True)
        if weight_strength == 0:
            raise ValueError(
                "weight_strength is 0, but without a penalty on the weights there is no minimum: the switches "
                "would shrink and the weights grow for ever; give a small one, such as 1e-4"
            )
        self.weight_strength = check_positive("weight_strength", weight_strength)
        if p not in {1, 2}:
            raise ValueError(f"p must be 1 or 2, got {p!r}")
        options = {"sign_variance": {"memory": memory}, "threshold": {"level": threshold}}
        self.rule = make_rule(rule, **options.get(rule, {}))
        modules = dict(structure.model.named_modules())
        self.switches = {name: module for name, module in modules.items() if isinstance(module, Switch)}
        """All switches, by their names."""
        placed = {place.tensor for coupled in structure.sets.values() for place in coupled.places}
        if not any(f"{name}.theta" in placed for name in self.switches):
            raise ValueError(
                "this network has no switch on units that can be cut; give one that "
                "structlearn.shrinknets.adopt(model, example) has put switches into"
            )
        thetas = [switch.theta for switch in self.switches.values()]
        theta_ids = {id(theta) for theta in thetas}
        others = [
            each
            for name, each in structure.model.named_parameters()
            # a deviation of variational inference is no weight: shrinking its logarithm would draw it to 1
            if id(each) not in theta_ids and each.requires_grad and name.rpartition(".")[2] != "log_deviation"
        ]
        self._on_switches = L1(thetas)
        self._on_weights = (L1 if p == 1 else L2)(others) if others else None  # else only the switches are trained

    def unit_penalty(self) -> Penalty:
        """Return the penalty on the switches, without the strength."""
        return self._on_switches

    def cut_level(self, name: str) -> float:
        """Return the level of the rule threshold. For the rules that watch signs, return one that is close to 0."""
        return self.rule.level if isinstance(self.rule, Threshold) else defaults.PRUNING_THRESHOLD

    @property
    def _penalties(self) -> list[tuple[float, Penalty]]:
        on_weights = [] if self._on_weights is None else [(self.weight_strength, self._on_weights)]
        return [(self.strength, self._on_switches), *on_weights]

    def _collapsed_sets(self, verdicts: dict[str, Verdict]) -> tuple[str, ...]:
        """Return the sets with one living unit, which lives only because a switch keeps its last channel."""
        held = {f"{name}.theta" for name, switch in self.switches.items() if switch.held > 0}
        return tuple(
            name
            for name, verdict in verdicts.items()
            if (~verdict.goes).sum() <= 1 and any(each.tensor in held for each in self.structure.sets[name].places)
        )

    @property
    def dead(self) -> Tensor:
        """Number of dead channels that are not yet cut, in all switches: a scalar on the device."""
        return torch.stack([(~switch.living).sum() for switch in self.switches.values()]).sum()

    def _penalty(self) -> Tensor:
        return torch.stack([strength * penalty.value() for strength, penalty in self._penalties]).sum()

    def _regularise(self) -> None:
        for strength, penalty in self._penalties:
            penalty.add_gradient(strength)

    def _after_step(self, optimizer: Optimizer) -> None:
        self.rule(list(self.switches.values()))

    def _verdict(self, name: str, judged: JudgedSets) -> Verdict:
        """Judge units by their switches: a unit is cut if all are dead, and its score is the largest |theta|."""
        coupled = self.structure.sets[name]
        thetas = [switch.theta for switch in self.switches.values()]
        score = thetas[0].new_zeros(coupled.size + 1, dtype=accumulation_dtype(*thetas))  # the last: another set's
        living, switched = torch.zeros_like(score), torch.zeros_like(score)
        for place in coupled.places:
            owner, _, key = place.tensor.rpartition(".")
            if key == "theta" and owner in self.switches:
                switch, units = self.switches[owner], place.units.remainder(coupled.size + 1)
                score.scatter_reduce_(0, units, (switch.theta.abs() * switch.alive).to(score), "amax")
                living.index_add_(0, units, switch.living.to(living))
                switched.index_fill_(0, units, 1.0)
        return Verdict(score[:-1], ((living == 0) & (switched == 1))[:-1])
