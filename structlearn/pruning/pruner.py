"""The interface of pruning methods: a penalty during training, a plan and a cut at an epoch's end, two phases."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any, NamedTuple

import torch

from structlearn.acting import Acting
from structlearn.pruning.judged import Judged
from structlearn.pruning.phases import Phase, Phases
from structlearn.pruning.sigmas import renew, scaled_layers
from structlearn.scala.layers import check_state
from structlearn.structure import Plan

if TYPE_CHECKING:
    from torch import Tensor
    from torch.optim import Optimizer

    from structlearn.structure import Cut, Structure


class Verdict(NamedTuple):
    """A method's judgement of the units of one set."""

    score: Tensor
    """[units], float: larger is better. If all units would be cut, the one with the largest score stays (the first)."""
    goes: Tensor
    """[units], bool: the units that the method's rule cuts."""


class Judgement(NamedTuple):
    """A method's judgement of a network at present."""

    plan: Plan
    """The units that stay, in their new order."""
    floor: tuple[str, ...]
    """The sets that would lose all their units by the rule, and keep one."""


class Pruner(Acting, ABC):
    """A method that makes a network smaller while it is trained.

    Around any training loop::

        loss.backward()
        pruner.regularise()
        optimizer.step()
        pruner.after_step(optimizer)
        ...
        # at the end of an epoch
        pruner.cut(pruner.plan(), optimizer)
        pruner.after_epoch(validation_accuracy)
        if pruner.best: ...                        # keep these weights
        # the learning rate of the next epoch is the schedule's times pruner.factor

    There are two phases (:class:`structlearn.pruning.phases.Phases`). Units are penalised, counted, sorted and cut only
    in "pruning"; in "fine_tuning" the method does nothing. With `min_factor`, pruning goes on to the end.

    A method defines :meth:`_penalty` and :meth:`_verdict`, and :meth:`_regularise`, :meth:`_after_step` and
    :meth:`_mend` if it needs them. All but :meth:`_mend` are called in the phase "pruning" only.

    A method only says what each unit is worth, and whether it goes. This class decides the rest: the way from the last
    set to the first, the order of the units, and the one that a set keeps. With a loop in each method instead, plans
    would differ, and a method could empty a layer.

    Args:
        structure: Structure of the network that is trained.
        patience: Epochs without an improvement that end a phase.
        min_factor: Leave out fine-tuning: `patience` epochs without a better accuracy divide the learning rate by 10,
            until it would be less than `min_factor` times the first one. None: with fine-tuning.

    Raises:
        ValueError: a number is out of its range, or the network has no unit that can be cut.
    """

    sorts = False
    """Whether the method sorts the units that stay by their scores, the largest first."""

    def __init__(self, structure: Structure, *, patience: int = 50, min_factor: float | None = None) -> None:
        if not structure.sets:
            raise ValueError(
                "this network has no unit that can be cut (structure.fixed says why); give one with a hidden layer"
            )
        self.structure = structure
        self._phases = Phases(patience, min_factor)

    @property
    def phase(self) -> Phase:
        """The present phase; in "done" training may end."""
        return self._phases.phase

    @property
    def patience(self) -> int:
        """Epochs without an improvement that end a phase."""
        return self._phases.patience

    @property
    def factor(self) -> float:
        """Factor to apply to the learning rate: 1 until fine-tuning, then 1, 0.1 and 0.01. Without it, see above."""
        return self._phases.factor

    @property
    def fine_tunes(self) -> bool:
        """Whether fine-tuning follows pruning."""
        return self._phases.min_factor is None

    @property
    def best(self) -> bool:
        """Whether the last epoch was the best so far, of fine-tuning where there is one: keep its network."""
        return self._phases.best

    def penalty(self) -> Tensor:
        """Return the term added to the mean loss of a batch: a differentiable scalar; 0 after pruning."""
        if self.phase == "pruning":
            return self._penalty()
        return next(self.structure.model.parameters()).new_zeros(())

    def regularise(self) -> None:
        """Add the penalty's gradient to the parameters' gradients, after backward and before the optimiser's step.

        This does not wait for the device. Parameters without a gradient are left alone.
        """
        if self.phase == "pruning":
            self._regularise()

    def after_step(self, optimizer: Optimizer) -> None:
        """Make proximal steps and update the method's statistics, after the optimiser's step.

        This does not wait for the device.

        Args:
            optimizer: The optimiser that has made the step, with its learning rate.

        Raises:
            ValueError: the method takes proximal steps, and the optimiser has several learning rates.
        """
        if self.phase == "pruning":
            self._after_step(optimizer)

    @torch.no_grad()
    def judge(self) -> Judgement:
        """Decide by the present weights which units stay, and in which order; change nothing.

        Sets are judged from the last to the first (Wolinski 2020, algorithm 3), so that weights towards units that are
        cut at the same time do not save a unit. No set loses all its units: the one with the largest score stays. After
        pruning no unit is cut, and `floor` is empty.
        """
        if self.phase != "pruning":
            return Judgement(Plan({}), ())
        keep, verdicts = {}, self._verdicts()
        for name, verdict in verdicts.items():
            score, stays = verdict.score, ~verdict.goes
            order = score.argsort(descending=True, stable=True) if self.sorts else torch.arange(len(score))
            units = tuple(order[stays[order]].tolist()) or (int(score.argmax()),)
            if units != tuple(range(len(score))):
                keep[name] = units
        return Judgement(Plan(keep), self._floor(verdicts))

    def plan(self) -> Plan:
        """Return the plan of :meth:`judge`."""
        return self.judge().plan

    @property
    def floor(self) -> tuple[str, ...]:
        """The `floor` of :meth:`judge`; call that method if you need the plan as well, as it computes both."""
        return self.judge().floor

    def cut(self, plan: Plan, optimizer: Optimizer | None = None) -> Cut:
        """Cut the network and the optimiser's state as planned, and update the method.

        With any method, layers of :mod:`structlearn.scala` whose inputs were cut or reordered get new sigmas. So the
        sum rule holds, the function stays, and units have the places in the sequence that they have in their set
        (Wolinski 2020, section 3.4.2, step 3).

        Args:
            plan: The result of :meth:`plan`, here or on another rank.
            optimizer: The optimiser that trains the network.

        Raises:
            ValueError: the plan does not fit the present structure, or the optimiser keeps state that cannot be
                adapted. Then nothing has changed.
        """
        if optimizer is not None:
            for layer in scaled_layers(self.structure.model).values():
                check_state(layer, optimizer)
        cut = self.structure.apply(plan, optimizer)
        renew(self.structure, cut, optimizer)
        self._mend(cut)
        return cut

    def after_epoch(self, accuracy: float) -> None:
        """Update the phase, after the cut at an epoch's end.

        Args:
            accuracy: Accuracy of the present network on the validation set; higher is better.
        """
        self._phases.after_epoch(accuracy, sum(coupled.size for coupled in self.structure.sets.values()))

    def fine_tune(self) -> None:
        """End pruning without waiting for `patience`, after :meth:`after_epoch`. Without fine-tuning, do nothing."""
        self._phases.fine_tune()

    def reopen(self) -> None:
        """Continue with the last phase if it has ended, for a training that goes on after all."""
        self._phases.reopen()

    def state_dict(self) -> dict[str, Any]:
        """Return the method's state without the structure, as plain values and tensors."""
        return {"phases": self._phases.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`; the network must already have the shape that it had then."""
        self._phases.load_state_dict(state["phases"])

    @abstractmethod
    def _penalty(self) -> Tensor:
        """Return the penalty, its strength included: a differentiable scalar."""

    @abstractmethod
    def _verdict(self, name: str, judged: Judged) -> Verdict:
        """Judge the units of the set `name`; `judged` holds the sets behind it."""

    def _regularise(self) -> None:
        """Add the penalty's gradient to .grad, without waiting for the device."""

    def _after_step(self, optimizer: Optimizer) -> None:
        """Do the method's work after a step, without waiting for the device."""

    def _mend(self, cut: Cut) -> None:
        """Update the method after a cut of the structure, even if no unit was cut."""

    def _floor(self, verdicts: dict[str, Verdict]) -> tuple[str, ...]:
        """Return the sets that keep one unit although the rule would cut all."""
        return tuple(name for name, verdict in verdicts.items() if bool(verdict.goes.all()))

    def _verdicts(self) -> dict[str, Verdict]:
        """Judge all sets; return the verdicts on the host, in the order of the network."""
        judged = Judged(self.structure)
        verdicts: dict[str, Verdict] = {}
        for name in reversed(self.structure.sets):
            score, goes = verdicts[name] = self._verdict(name, judged)
            stays = ~goes
            stays[score.argmax()] |= goes.all()  # here, too, one of them stays
            judged.add(name, stays)
        sizes = [len(verdict.score) for verdict in verdicts.values()]
        columns = [torch.cat(each).cpu().split(sizes) for each in zip(*verdicts.values(), strict=True)]
        found = dict(zip(verdicts, map(Verdict, *columns), strict=True))
        return {name: found[name] for name in self.structure.sets}
