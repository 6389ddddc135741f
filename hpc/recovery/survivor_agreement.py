"""The agreement of the surviving ranks on where to continue after other ranks are lost."""

from dataclasses import dataclass, field
from typing import Any

from structlearn.hpc.comm.ulfm import UlfmCommunicator
from structlearn.hpc.exchange import Exchange
from structlearn.pruning.cut_decision import Decision
from structlearn.training.core import TrainingCore
from structlearn.training.cuts.base import CutPosition


@dataclass(frozen=True)
class SurvivorAgreement:
    """State from which the remaining ranks continue: the same on all of them, except ``exchange`` and ``cut``."""

    lost: tuple[int, ...]
    """Lost ranks, by the numbers that they were started with."""
    epoch: int
    """Epochs that have ended completely on all remaining ranks."""
    steps: int
    """Total steps taken by all ranks, including the lost ones."""
    exchange: dict[str, Any]
    """This rank's state of the exchange between the remaining ranks."""
    mass: float
    """Fraction of the total push-sum weight that was lost, with the lost ranks and with messages in flight."""
    consensus_errors: list[tuple[int, float]]
    """Consensus errors not yet recorded, as (step, error)."""
    cut: Decision = field(default_factory=Decision)
    """The cut that other ranks have made and this rank has not, if any."""
    cuts_made: CutPosition = field(default_factory=CutPosition)
    """How far the cuts between steps have come on the rank that is furthest."""


def agree_among_survivors(
    before: UlfmCommunicator, comm: UlfmCommunicator, epoch: int, step: int, exchange: Exchange, training: TrainingCore
) -> SurvivorAgreement:
    """Agree on where to continue. Collective over the surviving ranks.

    Messages in flight are dropped. The steps of lost ranks count as taken.

    Args:
        before: all ranks, including the lost ones.
        comm: the surviving ranks.
        epoch: epochs that are complete on this rank.
        step: the run's current step, as far as this rank knows.
        exchange: this rank's quiesced exchange, built for all ranks.
        training: this rank's model and methods. All ranks receive a cut before any rank applies it, and synchronize
            after it. If a rank is lost in between, the ranks that have not applied the cut receive it here, as plain
            data. Rejected: undoing the cut on all ranks, which would need the removed weights.
    """
    local = [
        epoch,
        step,
        exchange.state_dict(),
        exchange.consensus_errors,
        training.version,
        list(training.cuts.position),
    ]
    everyone = comm.all_gather(local, "agree on how to continue without a lost rank")
    epochs, steps, states, errors, versions, cuts_made = zip(*everyone, strict=True)
    newest, cut = max(versions), Decision()
    if min(versions) < newest:  # a decision may be as large as the model, so only one rank sends it
        sender = versions.index(newest)
        sent = comm.all_gather(training.last_decision.as_dict() if comm.rank == sender else None, "hear the last cut")
        cut = Decision.from_dict(sent[sender]) if training.version < newest else cut
    state, mass = exchange.state_after_rank_loss(states, comm.rank, before.size)
    return SurvivorAgreement(
        lost=tuple(sorted(set(before.original_ranks) - set(comm.original_ranks))),
        epoch=min(epochs),
        steps=max(steps) * before.size,
        exchange=state,
        mass=mass,
        consensus_errors=[(int(at), float(error)) for at, error in errors[0]],
        cut=cut,
        cuts_made=CutPosition(*max(cuts_made)),
    )
