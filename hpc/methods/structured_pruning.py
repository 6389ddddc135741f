"""Structured pruning across ranks: rank 0 decides on a cut from the consensus model, and every rank applies it."""

import math
from collections.abc import Callable, Iterable
from typing import Any, Generic, TypeVar

import torch
from torch.optim import Optimizer

from structlearn.hpc.exchange import Exchange
from structlearn.hpc.exchange.messages.flat_layout import CutTransform
from structlearn.hpc.files.record import Record
from structlearn.hpc.methods.restructuring import Restructuring
from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.task.score import Score
from structlearn.pruning import Pruner
from structlearn.pruning.cut_decision import Decision, decide_cut
from structlearn.pruning.cut_forecast import CutForecast
from structlearn.pruning.pruner import BasePruner
from structlearn.structure import Plan
from structlearn.torch_utils.example_inputs import Example, call_with_arguments, example_arguments
from structlearn.training import Training

PrunerT = TypeVar("PrunerT", bound=BasePruner)


class UnitCuts(Restructuring, Generic[PrunerT]):
    """Applies, records and restores the cuts of a pruner, identically on all ranks. A subclass says when they are made.

    Rank 0 plans the cut for the consensus model and sends the plan as plain data. Each rank then prunes its own model,
    optimizer state and exchange buffers. Finally the ranks compare their structures. Deciding on each rank would be
    unsafe: different CPUs round differently, which changes the order of nearly equal norms and the values that biases
    absorb.

    Args:
        pruner: the pruning method, for this rank's model.
        training: the run's model and methods, which are updated after each cut.
        batches: returns the training inputs on which normalizations are corrected, and removed units are merged.
    """

    def __init__(self, pruner: PrunerT, training: Training | None, batches: Callable[[], Iterable[Example]]) -> None:
        super().__init__(training)
        self._pruner, self._batches, self._parameters = pruner, batches, 0
        self._units = self._recorded_units = self._remaining_units
        self.phase, self._floor, self._changed = str(pruner.phase), 0, False

    @property
    def _remaining_units(self) -> int:
        return sum(self._pruner.structure.widths.values())

    @property
    def _strength(self) -> float | None:
        """The strength of the penalty, if a controller changes it."""
        return None

    @property
    def factor(self) -> float:  # type: ignore[override]
        """Factor on the learning rate; it falls during fine-tuning."""
        return self._pruner.factor

    @property
    def plan(self) -> Plan:  # type: ignore[override]
        """All cuts so far, composed into one plan."""
        return self._pruner.structure.plan

    def _run_model(self) -> None:
        model = self._pruner.structure.model
        for inputs in self._batches():
            call_with_arguments(model, example_arguments(model, inputs))

    def _check_structures_equal(self, when: str, exchange: Exchange) -> None:
        structure = self._pruner.structure
        held = exchange.comm.all_gather([structure.plan.digest, structure.widths], "compare what is cut")
        if others := [str(rank) for rank, each in enumerate(held) if each != held[0]]:
            raise RunError(
                f"after {when} rank(s) {', '.join(others)} hold a network of another structure than rank 0 "
                f"(digests {[digest for digest, _ in held]}); a device or the network between them is faulty"
            )

    @torch.no_grad()
    def apply_decision(self, decision: Decision, exchange: Exchange, optimizer: Optimizer) -> None:
        """Prune the model and the optimizer state, then the exchange's buffers."""
        if decision.head is not None:
            super().apply_decision(decision, exchange, optimizer)
            return
        shifts = decision.shift(self._pruner.structure)
        cut = self._pruner.cut(decision.plan, optimizer)
        if self._training is not None:
            self._training.followed(cut, shifts)
        exchange.restructure(CutTransform(cut, shifts))
        self.version += 1
        self.last_decision = decision

    def record(self, record: Record) -> None:
        """Add a row to /structure."""
        structure = self._pruner.structure
        record.structure.append(structure.widths, self.phase, structure.plan.digest, self._floor, self._strength)
        self._parameters = record["epochs"].last()["parameters"]
        self._changed, self._recorded_units = self._remaining_units < self._recorded_units, self._remaining_units

    def epoch_summary(self) -> str:
        """Return how many units and parameters are left, if that has changed."""
        if not self._changed:
            return ""
        return f"{self._remaining_units:,} of {self._units:,} units are left ({self._parameters:,} parameters)"

    def state_dict(self) -> dict[str, Any]:
        """Return all cuts as one plan, and the method's state."""
        return {
            **super().state_dict(),
            "plan": self.plan.as_dict(),
            "pruner": self._pruner.state_dict(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore all but the plan."""
        self._pruner.load_state_dict(state["pruner"])

    def restore(self, state: dict[str, Any], exchange: Exchange, optimizer: Optimizer) -> None:
        """Prune the model to the saved structure in one cut, and restore the remaining state.

        The model is always built at full size, so there is one way to build it, and the code that prunes optimizer and
        exchange in training also does so here. Rejected: storing the shapes of all layers in the checkpoint.
        """
        super().restore(state, exchange, optimizer)
        if plan := Plan.from_dict(state["plan"]):
            self.apply_decision(Decision(plan), exchange, optimizer)
        self._recorded_units = self._remaining_units
        self.load_state_dict(state)


class StructuredPruning(UnitCuts[Pruner]):
    """Prunes channels at the ends of epochs.

    Args:
        pruner: the pruning method, for this rank's model.
        every: epochs between two cuts.
        example: returns samples, the same on all ranks. They show what removed units still contribute, so that the next
            biases can absorb it. None: that contribution is lost.
        training: the run's model and methods, which are updated after each cut.
        until: the last epoch of pruning; None: only the pruner's patience ends it.
        forecast: warns if the method will remove nothing.
        batches: returns the training inputs on which normalizations are corrected.
    """

    def __init__(
        self,
        pruner: Pruner,
        every: int,
        example: Callable[[], torch.Tensor] | None = None,
        training: Training | None = None,
        until: int | None = None,
        forecast: CutForecast | None = None,
        batches: Callable[[], Iterable[Example]] = tuple,
    ) -> None:
        super().__init__(pruner, training, batches)
        self._every, self._example = every, example
        self._until, self._epoch = until, 0
        self._warned_last_unit = False
        self._forecast, self._warning = forecast, ""

    @property
    def done(self) -> bool:  # type: ignore[override]
        """Whether fine-tuning is over."""
        return self._pruner.phase == "done"

    # --- the end of an epoch ---------------------------------------------------------------------------

    def cut(self, epoch: int, exchange: Exchange, optimizer: Optimizer) -> bool:
        """Decide on a cut, apply it, and compare the structures of all ranks.

        Raises:
            RunError: on every rank, where ranks hold different structures after it.
        """
        self.phase, self._floor = str(self._pruner.phase), 0
        self._epoch, self._warning = epoch, ""
        if self.phase != "pruning" or epoch % self._every:
            return False
        with exchange.consensus():
            proposal = self._decide_cut() if exchange.comm.rank == 0 else None
        received, self._floor = exchange.comm.all_gather(proposal, "hear what is cut")[0]
        decision = Decision.from_dict(received)
        if decision.plan:
            self.apply_decision(decision, exchange, optimizer)
        self._check_structures_equal(f"epoch {epoch}", exchange)
        return bool(decision.plan)

    def _decide_cut(self) -> list[Any]:
        """Plan a cut of the consensus model. Biases absorb the outputs of its units, not those of a single rank's."""
        self._warning = "" if self._forecast is None else self._forecast.observe(self._epoch)
        decision, floor = decide_cut(self._pruner, self._example() if self._example else None, self._run_model)
        return [decision.as_dict(), floor]

    def after_epoch(self, valid: Score, best: Score) -> bool:
        """Score the epoch by its merit. If there is fine-tuning, the best epoch is one of its."""
        self._pruner.after_epoch(valid.merit)
        if self._epoch == self._until:
            self._pruner.fine_tune()
        return self._pruner.best

    def reopen(self) -> None:
        """Continue with fine-tuning if it had ended the run."""
        self._pruner.reopen()

    # --- messages --------------------------------------------------------------------------------------

    def start_messages(self, epochs: int) -> list[str]:
        """Warn if the run is too short for the fine-tuning that is wanted. The first epoch is always an improvement."""
        patience = self._pruner.patience
        earliest = min(patience + 1, self._until or math.inf)
        if epochs > earliest or not self._pruner.fine_tunes:
            return []
        first = f"fine-tuning begins after {earliest} epochs at the earliest, and this run has {epochs}"
        return [f"{first}: it will prune to its end, unless you raise epochs or lower pruning.patience ({patience})"]

    def epoch_messages(self, ended_by: str) -> list[str]:
        """Report the end of a phase and, once, that nothing will be cut, or that layers would lose their last unit."""
        messages = [self._warning] if self._warning else self._last_unit_messages()
        if ended_by in {"epochs", "steps"} and self.phase == "pruning" and self._pruner.fine_tunes:
            advice = f"raise {ended_by} or lower pruning.patience ({self._pruner.patience})"
            return [*messages, f"the run ended while it was still pruning: {advice}"]
        if self.done or self.phase == self._pruner.phase:
            return messages
        return [
            *messages,
            f"pruning is over, with {self._remaining_units:,} of {self._units:,} units: fine-tuning begins",
        ]

    def _last_unit_messages(self) -> list[str]:
        if not self._floor or self._warned_last_unit:
            return []
        self._warned_last_unit = True
        return [
            f"{self._floor} layer(s) would lose all their units, and keep one; a smaller pruning.strength leaves more"
        ]
