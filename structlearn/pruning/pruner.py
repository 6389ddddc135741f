"""The base classes of structured pruning methods, including those that push weights towards zero by a penalty."""

from abc import ABC, abstractmethod
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.checks import check_positive
from structlearn.interfaces.step_hook import StepHook
from structlearn.penalties import Penalty
from structlearn.penalties.penalty import apply_proximal_step
from structlearn.pruning.connection_strengths import JudgedSets
from structlearn.pruning.phase_schedule import Phase, PhaseSchedule
from structlearn.pruning.rescale_after_cut import rescale_cut_layers, scaled_layers
from structlearn.scala.scaled_layers import check_optimizer_state
from structlearn.structure import Cut, Plan, Structure
from structlearn.structure.channel_tracing import OUTPUT_REASON


class Verdict(NamedTuple):
    """A method's scores and pruning decisions for the units of one set."""

    score: Tensor
    """[units], float; larger is better. If all units would be pruned, the first with the largest score is kept."""
    goes: Tensor
    """[units], bool: the units that the method's criterion prunes."""


class Judgement(NamedTuple):
    """A method's pruning plan for the current weights."""

    plan: Plan
    """The units to keep, in their new order."""
    floor: tuple[str, ...]
    """The sets that keep one unit although the criterion would prune all."""


def check_has_units(structure: Structure) -> None:
    """Raise ValueError if a model has no prunable unit."""
    if structure.sets:
        return
    hidden = [f"{name}: {reason}" for name, reason in structure.reasons.items() if reason.text != OUTPUT_REASON]
    why = "; ".join(hidden[:3]) or "All its layers make its outputs; give one with a hidden layer"
    if structure.failed:
        why += "; take sizes from tensors there (x.shape, x.flatten(1))"
    raise ValueError(f"this network has no unit that can be cut. {why}")


class BasePruner(StepHook, ABC):
    """What all pruners have, whether they cut at the ends of epochs (:class:`Pruner`) or between steps.

    Args:
        structure: Structure of the model that is trained.

    Raises:
        ValueError: the model has no prunable unit.
    """

    def __init__(self, structure: Structure) -> None:
        check_has_units(structure)
        self.structure = structure

    @property
    @abstractmethod
    def phase(self) -> Phase:
        """The current phase."""

    @property
    @abstractmethod
    def best(self) -> bool:
        """Whether the model of the last epoch should be kept."""

    @property
    def factor(self) -> float:
        """Factor on the learning rate."""
        return 1.0

    @abstractmethod
    def after_epoch(self, accuracy: float) -> None:
        """Report an epoch's validation score; higher is better."""

    def cut(self, plan: Plan, optimizer: Optimizer | None = None) -> Cut:
        """Prune the model and the optimizer state as planned, and update the method.

        With any method, scaled layers (:mod:`structlearn.scala`) whose inputs were pruned or reordered get new sigmas.
        This preserves the sum rule and the model's function, and gives each unit the same position in the scaling
        sequence as in its set (Wolinski 2020, section 3.4.2, step 3).

        Args:
            plan: The units to keep, as decided on this or another rank.
            optimizer: The optimizer that trains the model.

        Raises:
            ValueError: the plan does not fit the current structure, or the optimizer has state that cannot be adapted.
                Nothing is changed.
        """
        if optimizer is not None:
            for layer in scaled_layers(self.structure.model).values():
                check_optimizer_state(layer, optimizer)
        cut = self.structure.apply(plan, optimizer)
        rescale_cut_layers(self.structure, cut, optimizer)
        self._after_cut(cut)
        return cut

    def _after_cut(self, cut: Cut) -> None:
        """Update the method after a cut of the structure, even if no unit was cut."""


class Pruner(BasePruner):
    """A method that prunes units of a model at the ends of epochs.

    This is the base of the built-in methods. For your own, subclass :class:`structlearn.CustomPruner`.

    In any training loop::

        loss.backward()
        pruner.before_step()
        optimizer.step()
        pruner.after_step(optimizer)
        ...
        # at the end of an epoch
        pruner.cut(pruner.plan(), optimizer)
        pruner.after_epoch(validation_accuracy)
        if pruner.best: ...                        # keep these weights
        # the learning rate of the next epoch is the schedule's times pruner.factor

    There are two phases (:class:`structlearn.pruning.phase_schedule.PhaseSchedule`). Units are penalized, counted,
    sorted and pruned only during "pruning"; during "fine_tuning" the method does nothing. With `min_factor`, pruning
    continues until training ends.

    A subclass implements :meth:`_penalty` and :meth:`_verdict`, and optionally :meth:`_regularise`, :meth:`_after_step`
    and :meth:`_after_cut`. All but the last are called only during "pruning".

    A subclass only scores each unit and says whether to prune it. This class visits the sets from last to first, orders
    the units, and keeps at least one in each set, so all methods plan alike and none can empty a layer.

    Args:
        structure: Structure of the model that is trained.
        patience: Epochs without improvement that end a phase.
        min_factor: Skip fine-tuning. After `patience` epochs without a better accuracy the learning rate is divided by
            10, until it would fall below `min_factor` times the initial one. None enables fine-tuning.

    Raises:
        ValueError: a number is out of range, or the model has no prunable unit.
    """

    sorts = False
    """Whether the method sorts the remaining units by descending score."""

    def __init__(
        self, structure: Structure, *, patience: int = defaults.PRUNING_PATIENCE, min_factor: float | None = None
    ) -> None:
        super().__init__(structure)
        self._phases = PhaseSchedule(patience, min_factor)

    @property
    def phase(self) -> Phase:
        """The current phase; training may end once it is "done"."""
        return self._phases.phase

    @property
    def patience(self) -> int:
        """Epochs without an improvement that end a phase."""
        return self._phases.patience

    @property
    def factor(self) -> float:
        """Factor on the learning rate: 1 while pruning, then 1, 0.1 and 0.01 in fine-tuning. See also `min_factor`."""
        return self._phases.factor

    @property
    def fine_tunes(self) -> bool:
        """Whether fine-tuning follows pruning."""
        return self._phases.min_factor is None

    @property
    def best(self) -> bool:
        """Whether the last epoch was the best so far (within fine-tuning, if any), so its model should be kept."""
        return self._phases.best

    def penalty(self) -> Tensor:
        """Return the term added to the mean loss of a batch: a differentiable scalar; 0 after pruning."""
        if self.phase == "pruning":
            return self._penalty()
        return next(self.structure.model.parameters()).new_zeros(())

    def before_step(self) -> None:
        """Add the penalty's gradient to the parameters' gradients, after backward and before the optimizer's step.

        Does not synchronize with the device. Parameters without a gradient are left alone.
        """
        if self.phase == "pruning":
            self._regularise()

    def after_step(self, optimizer: Optimizer) -> None:
        """Make proximal steps and update the method's statistics, after the optimizer's step.

        Does not synchronize with the device.

        Args:
            optimizer: The optimizer that has made the step, with its learning rate.

        Raises:
            ValueError: the method takes proximal steps, and the optimizer has several learning rates.
        """
        if self.phase == "pruning":
            self._after_step(optimizer)

    @torch.no_grad()
    def judge(self) -> Judgement:
        """Decide from the current weights which units to keep, and in which order. Nothing is changed.

        Sets are judged from last to first (Wolinski 2020, algorithm 3), so that weights into units pruned in the same
        cut do not keep a unit alive. Every set keeps at least its highest-scoring unit. After the pruning phase, the
        plan and `floor` are empty.
        """
        if self.phase != "pruning":
            return Judgement(Plan({}), ())
        keep, verdicts = {}, self._judge_sets()
        for name, verdict in verdicts.items():
            if name in self.structure.protected:  # not even sorted
                continue
            score, stays = verdict.score, ~verdict.goes
            order = (
                score.argsort(descending=True, stable=True) if self.sorts else torch.arange(len(score), device="cpu")
            )
            units = tuple(order[stays[order]].tolist()) or (int(score.argmax()),)
            if units != tuple(range(len(score))):
                keep[name] = units
        return Judgement(Plan(keep), self._collapsed_sets(verdicts))

    @torch.no_grad()
    def verdicts(self) -> dict[str, Verdict]:
        """Return the method's scores and decisions for the current weights, by set, on the CPU."""
        return self._judge_sets()

    def plan(self) -> Plan:
        """Return the plan of :meth:`judge`."""
        return self.judge().plan

    @property
    def floor(self) -> tuple[str, ...]:
        """The `floor` of :meth:`judge`; call that method if you need the plan as well, as it computes both."""
        return self.judge().floor

    def after_epoch(self, accuracy: float) -> None:
        """Update the phase, after the cut at an epoch's end.

        Args:
            accuracy: Accuracy of the current model on the validation set; higher is better.
        """
        self._phases.after_epoch(accuracy, sum(coupled.size for coupled in self.structure.sets.values()))

    def fine_tune(self) -> None:
        """End pruning without waiting for `patience`, after :meth:`after_epoch`. Without fine-tuning, do nothing."""
        self._phases.fine_tune()

    def reopen(self) -> None:
        """Re-enter the last phase if it has ended, for training that is resumed after all."""
        self._phases.reopen()

    def state_dict(self) -> dict[str, Any]:
        """Return the method's state without the structure, as plain values and tensors."""
        return {"phases": self._phases.state_dict(), **self.rule_state()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`; the model must already have the shape that it had then."""
        self._phases.load_state_dict(state["phases"])
        self.load_rule_state(state)

    def rule_state(self) -> dict[str, Any]:
        """Return the part of the state that says which form of the method trains. It is saved with a `target`, too."""
        return {}

    def load_rule_state(self, state: dict[str, Any]) -> None:
        """Continue in the form that a state names."""

    @abstractmethod
    def _penalty(self) -> Tensor:
        """Return the penalty, its strength included: a differentiable scalar."""

    @abstractmethod
    def _verdict(self, name: str, judged: JudgedSets) -> Verdict:
        """Score the units of the set `name`; `judged` holds the later sets, which were judged first."""

    def _regularise(self) -> None:
        """Add the penalty's gradient to .grad, without waiting for the device."""

    def _after_step(self, optimizer: Optimizer) -> None:
        """Do the method's work after a step, without waiting for the device."""

    def _collapsed_sets(self, verdicts: dict[str, Verdict]) -> tuple[str, ...]:
        """Return the sets that keep one unit although the rule would cut all."""
        return tuple(name for name, verdict in verdicts.items() if bool(verdict.goes.all()))

    def _judge_sets(self) -> dict[str, Verdict]:
        """Judge all sets; return the verdicts on the CPU, in the order of the model."""
        judged = JudgedSets(self.structure)
        verdicts: dict[str, Verdict] = {}
        for name in reversed(self.structure.sets):
            score, goes = self._verdict(name, judged)
            if name in self.structure.protected:
                goes = torch.zeros_like(goes)
            verdicts[name] = Verdict(score, goes)
            stays = ~goes
            stays[score.argmax()] |= goes.all()  # here, too, one of them stays
            judged.add(name, stays)
        sizes = [len(verdict.score) for verdict in verdicts.values()]
        columns = [torch.cat(each).cpu().split(sizes) for each in zip(*verdicts.values(), strict=True)]
        found = dict(zip(verdicts, map(Verdict, *columns, strict=True), strict=True))
        return {name: found[name] for name in self.structure.sets}


class StrengthPruner(Pruner):
    """A pruning method that removes the more units, the higher the strength of its penalty is."""

    strength: float
    """The factor of :meth:`unit_penalty` in the loss. It may be changed between steps."""
    is_steered = False
    """Whether a `target` sets the strength."""

    @property
    def max_pressure(self) -> float:
        """The largest useful ratio between the norms of the penalty's gradient and the loss's.

        Beyond 1 nothing balances the penalty: all weights shrink alike, needed or not, and with Adam not even faster.
        """
        return 1.0

    @abstractmethod
    def unit_penalty(self) -> Penalty:
        """Return the penalty that drives units to zero, without the strength, for the model's current shape."""

    @abstractmethod
    def cut_level(self, name: str) -> float:
        """Return about the score at which a unit of the set `name` is removed."""


class PenaltyPruner(StrengthPruner):
    """A pruning method with a penalty on some of the parameters.

    Args:
        structure: Structure of the model that is trained.
        strength: lambda. In every step, the objective is the batch's mean loss plus `strength` times the penalty.
        threshold: Threshold for pruning a unit, as defined by each method.
        proximal: Apply the penalty by a proximal step after each optimizer step, with the same step size, instead of
            adding it to the gradient (:mod:`structlearn.penalties.penalty`). Only proximal steps produce exact
            zeros; with subgradients, weights hover around 0. For plain SGD this is the proximal gradient method, and
            with momentum it has the same fixed points. Other optimizers are refused: they scale each parameter's step
            differently, so the proximal step would correspond to a different penalty.
        patience: Epochs without improvement that end a phase.
        min_factor: See :class:`structlearn.pruning.Pruner`.

    Raises:
        ValueError: a number is out of range, or the model has no prunable unit.
    """

    def __init__(
        self,
        structure: Structure,
        *,
        strength: float,
        threshold: float,
        proximal: bool,
        patience: int,
        min_factor: float | None = None,
    ) -> None:
        super().__init__(structure, patience=patience, min_factor=min_factor)
        self.strength = check_positive("strength", strength, zero=True)
        self.threshold = check_positive("threshold", threshold, zero=True)
        self.proximal = proximal
        self._built: tuple[int, Penalty] | None = None

    @abstractmethod
    def _build_penalty(self) -> Penalty:
        """Return the penalty for the model's current shape; called again after each cut."""

    def unit_penalty(self) -> Penalty:
        """Return the penalty without the strength, for the model's current shape."""
        version = self.structure.version
        if self._built is None or self._built[0] != version:
            self._built = version, self._build_penalty()
        return self._built[1]

    def cut_level(self, name: str) -> float:
        """Return the threshold."""
        return self.threshold

    def _acting_strength(self) -> float:
        """Return the factor of the penalty in this step."""
        return self.strength

    def _penalty(self) -> Tensor:
        return self._acting_strength() * self.unit_penalty().value()

    def _regularise(self) -> None:
        if not self.proximal:
            self.unit_penalty().add_gradient(self._acting_strength())

    def _after_step(self, optimizer: Optimizer) -> None:
        if self.proximal:
            apply_proximal_step(optimizer, self.unit_penalty(), self._acting_strength() * self.share)
