"""State of a run on one rank, as plain data."""

import math
from dataclasses import dataclass, field
from typing import Any

import torch

from structlearn.hpc.files.record import Record
from structlearn.hpc.methods.answer import plan_of
from structlearn.hpc.methods.average import RunMean, average_of, pack
from structlearn.hpc.methods.carried import Carried
from structlearn.hpc.methods.evaluate import UNKNOWN, Score
from structlearn.hpc.methods.losses import Losses
from structlearn.hpc.methods.schedule import Patience, Schedule, early_stopping
from structlearn.hpc.methods.state import on_host, random_state, split
from structlearn.hpc.parts import Parts
from structlearn.methods.swa import steps_before
from structlearn.seeding import seed_for
from structlearn.structure import Plan


@dataclass
class Place:
    """Progress of a run."""

    epoch: int = 0
    """Epochs finished."""
    step: int = 0
    """Steps taken."""
    seconds: float = 0.0
    """Seconds of training, summed over all attempts of the run."""
    ended_by: str = ""
    """Reason why the run is done (epochs, early_stopping, diverged, pruned); empty while it is not."""


@dataclass
class RunState:
    """Progress, schedules and record of a run. Checkpoints store it together with the state of the components."""

    steps: int
    """Steps in one epoch."""
    schedule: Schedule
    patience: Patience | None
    losses: Losses
    carried: Carried
    keeps_answer: bool
    """Whether this rank keeps ``selected_weights``: rank 0, which writes them, or all ranks under fault tolerance."""
    record: Record = field(default_factory=Record)
    place: Place = field(default_factory=Place)
    taken: int = 0
    """Steps taken by this rank: the same on all ranks, except with asynchronous strategies."""
    ended: int = 0
    """Epochs that are complete, including record and any checkpoint; ``progress.epoch`` is incremented earlier."""
    saved: tuple[int, int] = (-1, -1)
    """Step and epoch of the newest checkpoint."""
    done_by_others: bool = False
    """Whether the restored run was already finished, with another number of ranks. Its record then gets no new rows."""
    answer: dict[str, torch.Tensor] | None = None
    """Weights of the selected model, on the host: those of the record's ``answer_epoch``.

    None: the current model is selected; it is copied once the run is done.
    """
    answer_plan: Plan = field(default_factory=Plan)
    """Channels of the selected model; more may have been pruned since."""
    kept: tuple[dict[str, Any], dict[str, Any], list[tuple[int, float]]] | None = None
    """Under fault tolerance: the state before the last epoch's end, and consensus errors not yet recorded."""

    @classmethod
    def new(cls, parts: Parts) -> "RunState":
        """Return the initial state of a run."""
        config, steps = parts.config, parts.feed.steps_per_epoch
        patience = early_stopping(config.early_stopping) if config.early_stopping else None
        schedule, losses = Schedule(config.schedule, config.epochs, steps), Losses(steps, parts.device)
        keeps_answer = parts.comm.rank == 0 or config.compute.fault_tolerance == "shrink"
        return cls(steps, schedule, patience, losses, Carried(parts.model), keeps_answer)

    @property
    def best(self) -> Score:
        """Validation score of the best model so far."""
        if not self.record.answer_epoch:
            return UNKNOWN
        row = self.record.answer()
        return Score(row["valid_loss"], row["valid_accuracy"])

    def first_epoch(self, parts: Parts) -> int:
        """Return the number of epochs before the current lottery ticket level; 0 in all other runs."""
        return max(0, len(self.record.sparsity) - 1) * parts.config.epochs

    def expect_mean(self, parts: Parts) -> None:
        """Tell the SWA average at which step it starts. Call it before training continues."""
        if isinstance(mean := average_of(parts.training), RunMean):
            first = self._before_mean(parts)
            mean.expect(first - self.place.step, due=self.place.epoch >= first // self.steps)

    def _before_mean(self, parts: Parts) -> int:
        """Return the step of the run after which SWA starts averaging."""
        assert parts.config.swa is not None
        within = steps_before(parts.config.swa.start, parts.config.epochs * self.steps)
        return self.first_epoch(parts) * self.steps + within

    def start_again(self, parts: Parts) -> None:
        """Start a sparsity level like a new run: reset the schedule, the random numbers and the model selection."""
        parts.pruning.record(self.record)
        self.schedule = Schedule(parts.config.schedule, parts.config.epochs, self.steps)
        self.record.answer_epoch, self.answer = 0, None
        self.carried.reset()
        torch.manual_seed(seed_for(parts.config.seed, "forward", parts.comm.rank))

    def choose(self, parts: Parts, valid: Score = UNKNOWN, *, best: bool) -> None:
        """Keep a copy of the evaluated model if it is now the selected one, as the best or as the last model.

        Args:
            components: the run's, while the model holds the evaluation weights.
            valid: its validation score.
            best: whether it is the best model so far.
        """
        if parts.config.swa is not None and self.record.answer_epoch and not best and math.isfinite(valid.loss):
            plain = self._before_mean(parts) // self.steps  # SWA beats these epochs, which pruning does not know
            best = plain < self.place.epoch and (self.record.answer_epoch <= plain or valid.beats(self.best))
        if parts.config.answer == "last":
            best, self.record.answer_epoch, self.answer = False, 0, None
        if best:
            self.record.answer_epoch = self.place.epoch
        if self.keeps_answer and (best or (self.place.ended_by and not self.record.answer_epoch)):
            self.answer = None  # first, so that there are never two copies
            self.answer, self.answer_plan = on_host(parts.model.state_dict()), parts.pruning.plan

    def pack(self, parts: Parts) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return (the state shared by all ranks, the state of this rank), including that of the components."""
        parameters, buffers = split(parts.model)
        network = {"parameters": parameters, "optimizer": parts.optimizer.state_dict()}
        shared = {
            "place": dict(vars(self.place)),
            "record": self.record.state_dict(),
            "schedule": self.schedule.state_dict(),
            "patience": self.patience.state_dict() if self.patience else None,
            "samples": parts.fingerprint,
            "data": parts.data,
            "probe": parts.probe,
            "sources": parts.sources,
            "epoch_steps": self.steps * parts.exchange.workers,
            "answer": self.answer,
            "answer_plan": self.answer_plan.as_dict(),
            "pruning": parts.pruning.state_dict(),
        }
        own = {
            "buffers": buffers,
            "exchange": parts.exchange.state_dict(),
            "losses": self.losses.state_dict(),
            "taken": self.taken,
            "random": random_state(parts.device),
        }
        if carried := self.carried.state_dict():
            own["carried"] = carried
        average = average_of(parts.training)
        if any(acting := [{} if each is average else each.state_dict() for each in parts.training.acting]):
            own["acting"] = acting
        of_all, of_rank = pack(parts.training, replicated=parts.exchange.replicated)
        shared |= of_all
        own |= of_rank
        (shared if parts.exchange.replicated else own)["network"] = network
        return shared, own

    def go_back(self, shared: dict[str, Any]) -> None:
        """Restore the progress, the record and the schedules from a shared state."""
        self.place = Place(**shared["place"])
        self.ended = self.place.epoch
        self.record.load_state_dict(shared["record"])
        answer = shared["answer"] or shared["pruning"].get("best")  # where earlier versions had it until the end
        self.answer = answer if self.keeps_answer and self.record.answer_epoch else None
        self.answer_plan = plan_of(shared)
        self.schedule.load_state_dict(shared["schedule"])
        if self.patience is not None and shared["patience"] is not None:  # early stopping may be new
            self.patience.load_state_dict(shared["patience"])
