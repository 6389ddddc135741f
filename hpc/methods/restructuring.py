"""The interface of methods that change a model's structure during training, with its default behavior."""

from collections.abc import Callable
from typing import Any

from torch import nn
from torch.optim import Optimizer

from structlearn.hpc.config.run_length import RunLength
from structlearn.hpc.exchange import Exchange
from structlearn.hpc.exchange.messages.flat_layout import CutTransform
from structlearn.hpc.files.record import Record
from structlearn.hpc.task.score import Score
from structlearn.pruning.cut_decision import Decision
from structlearn.structure import Plan
from structlearn.training import Training


class Restructuring:
    """Prunes nothing, but drops all of Alrao's heads except one once that is decided.

    Pruning methods override these hooks.

    Args:
        training: the run's model and methods, with its optimizer.
    """

    factor = 1.0
    """Factor on the learning rate, in addition to the schedule's."""
    done = False
    """Whether the method has ended the run."""
    version = 0
    """Number of cuts applied to the model."""
    last_decision = Decision()
    """The last cut."""
    plan = Plan()
    """The remaining units, as indices into the original model."""
    phase = ""
    """Phase of the last epoch: ``pruning`` or ``fine_tuning``; empty if the structure is kept."""
    next_cut: int | None = None
    """The step after which :meth:`cut_after_step` is due; None if no further cut is made between steps."""
    cuts_often = False
    """Whether the next cuts follow each other too closely for compiling the model in between."""
    final_fraction = 1.0
    """The fraction of the model that will be left in the end, where that is known."""
    counted_copy: Callable[[], nn.Module] | None = None
    """Returns the model whose parameters and FLOPs are recorded; None: it is the one that is trained."""

    def __init__(self, training: Training | None = None) -> None:
        self._training = training

    def prepare_to_train(self, epoch: int, step: int, exchange: Exchange, optimizer: Optimizer) -> bool:
        """Act before training continues at an epoch and step. Return whether a new level begins.

        Collective. No message is in flight.
        """
        return False

    def cut_after_step(self, step: int, exchange: Exchange, optimizer: Optimizer) -> list[str]:
        """Make the cut that is due after a step, like all ranks. Return messages for the user.

        Collective. No message is in flight, and afterwards each rank holds its own weights again.
        """
        raise AssertionError("no cut is due")

    def cut(self, epoch: int, exchange: Exchange, optimizer: Optimizer) -> bool:
        """Prune this rank's model at the end of an epoch (from 1), like all ranks. Return whether it has changed.

        Collective. No message is in flight, and afterwards each rank holds its own weights again.
        """
        return False

    def apply_decision(self, decision: Decision, exchange: Exchange, optimizer: Optimizer) -> None:
        """Apply a cut to the model, the optimizer state and the exchange. No rank waits for another."""
        assert self._training is not None
        exchange.restructure(CutTransform(self._training.follow(decision), {}))
        self.version += 1
        self.last_decision = decision

    def after_epoch(self, valid: Score, best: Score) -> bool:
        """Act after an epoch's evaluation. Return whether its model is the best so far.

        Args:
            valid: the epoch's validation score.
            best: the best validation score before it.
        """
        return valid.beats(best)

    def reopen(self) -> None:
        """Allow a run that this method had ended to continue."""

    def record(self, record: Record) -> None:
        """Add the epoch that has ended to the record."""

    def record_level(self, record: Record) -> None:
        """Add the level that has begun to the record."""

    def epoch_summary(self) -> str:
        """Return a text for the line of the epoch that has ended; empty if nothing has changed."""
        return ""

    def start_messages(self, epochs: int) -> list[str]:
        """Return messages for the user before a run, or a level, of ``epochs`` epochs starts."""
        return []

    def epoch_messages(self, ended_by: str) -> list[str]:
        """Return messages for the user about the epoch that has ended.

        Args:
            ended_by: why the run has ended with this epoch; empty if it continues.
        """
        return []

    def pause_messages(self) -> list[str]:
        """Return messages for the user when the run waits at a rung, from which it may never continue."""
        return []

    def state_dict(self) -> dict[str, Any]:
        """Return the state that is carried from epoch to epoch, the same on all ranks."""
        head = None if self._training is None else self._training.head
        return {} if head is None else {"head": head}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore what :meth:`state_dict` returned; the network already has the saved structure."""

    def rank_state(self) -> dict[str, Any]:
        """Return the state that differs between ranks."""
        return {}

    def load_rank_state(self, state: dict[str, Any]) -> None:
        """Restore what :meth:`rank_state` returned, on this or another rank, after :meth:`restore`."""

    @property
    def cuts_made(self) -> tuple[int, int, float]:
        """How far the cuts between steps have come; a later position is larger."""
        return 0, 0, 0.0

    def catch_up(self, cuts_made: tuple[int, int, float]) -> None:
        """Adopt the largest :attr:`cuts_made` of the ranks that remain after a loss."""

    def follow_length(self, length: RunLength, step: int) -> None:
        """Adapt to the run's length at a step, after a resume or the loss of a rank. No rank waits for another."""

    def restore(self, state: dict[str, Any], exchange: Exchange, optimizer: Optimizer) -> None:
        """Prune a newly built model to the structure saved by :meth:`state_dict`, and restore the remaining state."""
        if "head" in state:
            self.apply_decision(Decision(head=state["head"]), exchange, optimizer)
