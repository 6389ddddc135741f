"""State of a run on one rank, as plain data.

### State

In `shared.h5`:

| key | content |
|---|---|
| `answer` | the `state_dict` of the selected model; during the run, the best one so far, if there is one |
| `answer_plan` | the units that the selected model has |
| `answer_objects` | `task` and `attributes` as they were when the selected model was scored |
| `sizes` | with `pruning.sizes`: these three entries for each finished size but the last |
| `place` | `epoch`, `step`, `seconds` and `ended_by` |
| `costs` | the totals `samples`, `tokens`, `network_bytes` and `train_seconds`, as in the record |
| `record` | the record's tables, so that a resume neither repeats nor loses a row |
| `data` | [what a user of the model needs to know](#data-description) |
| `samples` | a checksum of the samples |
| `corrections` | what has changed in the training since the checkpoint was written; empty until a migration fills it |
| `samples_may_differ` | whether the reading of the data has changed since then; false until a migration sets it |
| `example_batch` | an example of the inputs, for data that need one |
| `task_inputs` | with a task: the arguments of its first call of the model, for that example |
| `order` | the pass over the samples, and how many of them the run has taken in it |
| `stream` | the position in a stream |
| `epoch_steps` | steps in an epoch, summed over the training ranks |
| `auto_strength` | with a strength that is `auto`: the strengths, and what the losses so far have shown |
| `extra_epochs` | after a resume with other `steps`: epochs beyond those that fit into its steps |
| `beginning` | while the run can share its beginning with longer ones: a hash of all that decides it |
| `probe` | of a custom model: outputs for fixed inputs and weights, which reveal changes of its code |
| `sources` | a checksum of each custom module, without its comments |
| `schedule`, `patience` | state of the learning rate schedule, and of early stopping |
| `regularizers` | state of the regularizers |
| `pruning` | `plan`: the remaining units of each changed set, by their first indices; `pruner`: the method's state |
| `pruning/earlier_scores` | in the last third of ScaLP's pruning: the units' `scores` after an earlier `epoch` |
| `pruning/sparsity` | `masks/LAYER` in the original shapes, `levels`, and a ticket's initial `values/NAME` |

A loss's trainable parameters are also among the model's, under names that begin with `structlearn_loss:`.
To resume, a run builds the full model, cuts it by `plan`, and then loads the weights.

In each rank's file:

| key | content |
|---|---|
| `network` | `parameters` by their names, and the `optimizer`'s `state_dict`; under `sync`, in `shared.h5` instead |
| `network/optimizer/parts` | under `structlearn`, a custom optimizer's attributes, and its `own` form of state |
| `buffers` | buffers, such as BatchNorm statistics |
| `average` | the average of `ema` or `swa`; under `sync`, that of the parameters is in `shared.h5` |
| `exchange` | counters, and the state of the exchange |
| `taken`, `losses` | this rank's steps, and its losses in this epoch |
| `regularizer_losses` | the regularizers' terms for its batches in this epoch |
| `step_series` | with `record.every_steps`: what it has measured in the steps of this epoch |
| `random` | states of the random generators: `cpu`, `cuda` |
| `scaler` | the loss scale of `float16` |
| `custom_regularizers` | on several ranks, the state of each custom regularizer |
| `task` | the `state_dict` of a custom task or loss; `shared.h5` has that of rank 0 |
| `attributes` | changed attributes of the model and of that object; `shared.h5` has those of rank 0 |
| `callbacks`, `acting`, `pruning` | state of callbacks, of step hooks, and this rank's part of the pruner's |
| `carried` | the recurrent state that `data.carry` keeps between batches |
"""

import math
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Any

import torch

from structlearn.arguments.selected_epoch import Selection, select_rows, training_rule
from structlearn.hpc.config.run_length import RunLength
from structlearn.hpc.files.record import Record
from structlearn.hpc.methods.build_training import RunSwaAverage
from structlearn.hpc.methods.changed_attributes import SavedAttributes
from structlearn.hpc.methods.final_model import selected_plan_of
from structlearn.hpc.methods.lr_scheduler import LRSchedule, Patience, build_early_stopping, initial_groups
from structlearn.hpc.methods.optim.gradient_scaler import GradientScaler
from structlearn.hpc.methods.optim.run_optimizer import RunOptimizer
from structlearn.hpc.methods.size_counter import SizeCounter
from structlearn.hpc.methods.task_inputs import store_inputs
from structlearn.hpc.methods.torch_state import copy_to_host, get_rng_states
from structlearn.hpc.state.components import Components
from structlearn.hpc.state.run_costs import RunCosts
from structlearn.hpc.state.selected_weights import copy_weights, read_weights, unchanged_weights
from structlearn.hpc.state.step_series import StepSeries
from structlearn.hpc.state.training_state import custom_regularizers, split_training_state
from structlearn.hpc.task.loss_buffer import LossBuffer
from structlearn.hpc.task.recurrent_state import RecurrentState
from structlearn.hpc.task.score import Score
from structlearn.methods.swa import steps_before_averaging
from structlearn.structure import Plan
from structlearn.torch_utils.seeding import seed_for


def build_schedule(components: Components, groups: list[dict[str, Any]]) -> LRSchedule:
    """Return a new schedule for the run, or for one of its levels, given the optimizer's initial hyperparameters."""
    config = components.config
    return LRSchedule(config.schedule, config.epochs, components.length.steps_per_epoch, config.steps, groups)


@dataclass
class RunProgress:
    """Progress of a run."""

    epoch: int = 0
    """Epochs finished."""
    step: int = 0
    """Steps taken."""
    seconds: float = 0.0
    """Seconds of training, summed over all attempts of the run."""
    ended_by: str = ""
    """Reason why the run is done (epochs, steps, early_stopping, diverged, pruned, callback); empty while it is not."""


@dataclass
class RunState:
    """Progress, schedules and record of a run. Checkpoints store it together with the state of the components."""

    length: RunLength
    """That of the components."""
    initial_groups: list[dict[str, Any]]
    """The optimizer's hyperparameters without the schedule."""
    schedule: LRSchedule
    patience: Patience | None
    losses: LossBuffer
    recurrent_state: RecurrentState
    scaler: GradientScaler
    keeps_selected: bool
    """Whether this rank keeps ``selected_weights``: rank 0, which writes them, or all ranks under fault tolerance."""
    size_counter: SizeCounter
    costs: RunCosts
    regularizer_losses: LossBuffer
    """The sum of the regularizers' terms for each batch of the epoch that has any."""
    step_series: StepSeries | None
    """None without `record.every_steps`."""
    record: Record = field(default_factory=Record)
    progress: RunProgress = field(default_factory=RunProgress)
    local_steps: int = 0
    """Steps taken by this rank: the same on all ranks, except with asynchronous strategies."""
    completed_epochs: int = 0
    """Epochs that are complete, including record and any checkpoint; ``progress.epoch`` is incremented earlier."""
    last_saved: tuple[int, int] | None = None
    """Step and epoch of the newest checkpoint; None if the next one must be written at any position."""
    done_at_other_world_size: bool = False
    """Whether the restored run was already finished, with another number of ranks. Its record then gets no new rows."""
    selected_weights: dict[str, torch.Tensor] | None = None
    """Weights of the selected model, on the host: those of the record's ``answer_epoch``.

    None: the current model is selected; it is copied once the run is done.
    """
    selected_plan: Plan = field(default_factory=Plan)
    """Channels of the selected model; more may have been pruned since."""
    selected_objects: dict[str, Any] = field(default_factory=dict)
    """The rest of the selected state: that of a custom loss or task, and the changed attributes."""
    scored_attributes: SavedAttributes | None = None
    """The changed attributes with which this epoch was scored. A callback may since have set those of the next."""
    earlier_sizes: tuple[dict[str, Any], ...] = ()
    """The selected model of each finished size but the last, under the checkpoint's keys for the run's own.

    It is empty for a size whose last epoch a callback has ended before the last cut.
    """
    rollback: tuple[dict[str, Any], dict[str, Any], list[tuple[int, float]]] | None = None
    """Under fault tolerance: the state before the last epoch's end, and consensus errors not yet recorded."""
    beginning_key: str = ""
    """What longer runs must agree in to resume from this one; empty if it has no beginning to share."""

    @classmethod
    def new(cls, components: Components) -> RunState:
        """Return the initial state of a run."""
        config, length, groups = components.config, components.length, initial_groups(components.optimizer)
        patience = build_early_stopping(config.early_stopping) if config.early_stopping else None
        schedule = build_schedule(components, groups)
        losses = LossBuffer(min(length.steps_per_epoch, length.steps), components.device)
        keeps_answer = components.comm.rank == 0 or config.compute.fault_tolerance == "shrink"
        scaler = GradientScaler(components.optimizer, components.device, enabled=config.compute.scales_loss)
        training = components.training
        # As in a budget, Alrao's other heads, switches and the like do not count towards one.
        counted_copy = None if training.cuts.final_fraction is None else training.pruned_copy
        counter = SizeCounter(
            components.model, training.setting.inputs, counted_copy, training.analysis.flops_by_module
        )
        recurrent = RecurrentState(components.model, components.config.accumulate)
        record = Record()
        record.exchange_choice = components.exchange_choice or {}
        record["partition"].columns.update(components.partition.class_counts)
        costs = RunCosts(components.comm.rank, components.device)
        terms, every = LossBuffer(1, components.device), config.record.every_steps
        series = StepSeries(every, components.device) if every else None
        return cls(
            length, groups, schedule, patience, losses, recurrent, scaler, keeps_answer, counter, costs, terms, series,
            record,
        )  # fmt: skip

    @property
    def steps_per_epoch(self) -> int:
        """Steps in one epoch."""
        return self.length.steps_per_epoch

    @property
    def level(self) -> int:
        """The current level of a lottery ticket, or the index of the current size; 0 in all other runs."""
        return max(1, len(self.record.sparsity), len(self.record["sizes"])) - 1

    @property
    def is_last_level(self) -> bool:
        """Whether no level follows the current one."""
        return self.level + 1 >= self.length.levels

    @property
    def level_end(self) -> int:
        """The epoch (from 1) with which the current level ends."""
        return (self.level + 1) * self.length.epochs

    @property
    def _rewinds(self) -> bool:
        """Whether a level starts like a new run, as a ticket's does. That of a size continues the training."""
        return len(self.record.sparsity) > 0

    @property
    def loader_step(self) -> int:
        """The step at which the loader stands. A ticket level repeats the first level's batches."""
        if self._rewinds and self.level:
            return self.local_steps % self.length.steps  # a slow rank is in the last one
        return self.local_steps

    def steps_since_rewind(self, step: int) -> int:
        """Return how many of the run's first ``step`` steps were taken since the loader started."""
        return step - self.level * self.length.steps if self._rewinds else step

    def set_learning_rates(self, components: Components) -> None:
        """Apply the schedule for the next step. Pruning has a factor of its own."""
        length, progress = self.length, self.progress
        epoch = progress.epoch - length.extra_epochs - self.level * length.epochs
        step, optimizer = progress.step - self.level * length.steps, components.optimizer
        adapted = optimizer.rates if isinstance(optimizer, RunOptimizer) else None
        with nullcontext() if adapted is None else adapted.following(self.schedule.factor(epoch, step)):
            components.callbacks.edits.follow_schedule(self.schedule.apply(optimizer, epoch, step))

    def schedule_swa(self, components: Components) -> None:
        """Tell the SWA average at which step it starts. Call it before training continues."""
        mean = components.training.average
        if isinstance(mean, RunSwaAverage):
            first = self._swa_start_step(components)
            mean.schedule_start(first - self.progress.step, due=self.progress.epoch >= self.length.epoch_of(first))

    def _swa_start_step(self, components: Components) -> int:
        """Return the step of the run after which SWA starts averaging."""
        assert components.config.swa is not None
        within = steps_before_averaging(components.config.swa.start, self.length.steps)
        return self.level * self.length.steps + within

    def start_level(self, components: Components) -> None:
        """Start a level: reset the schedule and the model selection, and for a sparse run the random numbers."""
        self.schedule = build_schedule(components, self.initial_groups)
        components.callbacks.edits.load_state_dict({})
        self.record.selected_epoch, self.selected_weights = 0, None
        if self._rewinds:
            self.recurrent_state.reset()
            torch.manual_seed(seed_for(components.config.seed, "forward", components.comm.rank))

    def undo_steps(self, count: int) -> None:
        """After a recovery, record the undone steps with the loss from before them, and drop the state they left."""
        earlier = self.record["epochs"].columns["train_loss"]
        self.losses.undo(count, earlier[-1] if len(earlier) else None)
        self.recurrent_state.reset()
        self.scaler.reset()

    def keep_rollback(self, components: Components) -> None:
        """Under fault tolerance, keep the state to which the survivors return if a rank is lost at this epoch's end."""
        if components.config.compute.fault_tolerance == "shrink":
            components.callbacks.record(self.record)  # so that it is restored with the rest
            self.rollback = (*self.checkpoint_state(components), list(components.exchange.consensus_errors))

    def _mark_epoch(self, components: Components, valid: Score) -> None:
        """Add the evaluated epoch to /marks."""
        cuts, before = components.training.cuts, self.record["marks"].last()
        is_averaged = begins_average = False
        if components.config.swa is not None:
            plain = self.length.epoch_of(self._swa_start_step(components))
            is_averaged = plain < self.progress.epoch
            has_average = any(map(math.isfinite, self.record["epochs"].columns["valid_loss"][plain:]))
            begins_average = is_averaged and math.isfinite(valid.loss) and not has_average
        tier = 0
        if cuts.can_be_result:
            tier = max(before["tier"], 1) if before.get("level") == self.level else 1
            if begins_average or cuts.replaces_earlier:
                tier += 1
        loss_counts = is_averaged or not cuts.has_stopping_rule
        self.record["marks"].append(epoch=self.progress.epoch, level=self.level, tier=tier, loss_counts=loss_counts)

    def _is_best(self, components: Components, valid: Score) -> bool:
        """Return whether the evaluated model is selected as the best. Its one rival is the model that was kept."""
        config, record = components.config, self.record
        rule = training_rule(config.answer, config.monitor.name if config.monitor else "", components.metrics.modes)
        rows = [valid.by_name("valid_") | record["marks"].last()]
        if record.selected_epoch:
            rows.insert(0, record.selected_row() | record.epoch_row(record.selected_epoch, "marks"))
        table = {name: [row.get(name, math.nan) for row in rows] for name in rows[-1]}
        return select_rows(rule, table, table)[-1] == Selection(len(rows) - 1, is_best=True)

    def select_model(self, components: Components, valid: Score) -> None:
        """Mark the epoch, and keep a copy of its model if that is now the selected one, as the best or the last.

        Args:
            components: the run's, while the model holds the evaluation weights.
            valid: its validation score.
        """
        self._mark_epoch(components, valid)
        best = self._is_best(components, valid)
        if components.config.answer == "last":
            self.record.selected_epoch, self.selected_weights = 0, None
        if best:
            self.record.selected_epoch = self.progress.epoch
        sizes = self.record["sizes"]
        ends_size = len(sizes) > 0 and self.progress.epoch >= self.level_end
        ends = bool(self.progress.ended_by) or ends_size
        if best or (ends and not self.record.selected_epoch):
            unchanged = unchanged_weights(components.model, self.selected_weights or {})
            self.selected_weights = None  # first, so that there are never two copies
            self.selected_weights = copy_weights(components, unchanged, keeps=self.keeps_selected)
            self.selected_plan = components.training.plan
            self.selected_objects = self._copy_objects(components)
        self.scored_attributes = None
        if has_size := len(sizes) > 0 and components.training.cuts.phase == "fine_tuning":
            sizes.columns["answer_epoch"][-1] = self.record.selected_epoch or self.progress.epoch * ends
        if ends_size and not self.is_last_level and self.keeps_selected:  # also if the run ends: it may be resumed
            model = {"answer": self.selected_weights, "answer_plan": self.selected_plan.as_dict()}
            model["answer_objects"] = self.selected_objects
            self.earlier_sizes += (model if has_size else {},)

    def _copy_objects(self, components: Components) -> dict[str, Any]:
        """Return a copy of the scored state of a custom loss or task, with all changed attributes; empty if none."""
        attributes = components.attributes.state_dict() if self.scored_attributes is None else self.scored_attributes
        objects = {"task": components.task.state_dict(), "attributes": attributes}
        return copy_to_host(objects) if any(objects.values()) and self.keeps_selected else {}

    def read_selected_weights(self, components: Components) -> None:
        """Read the selected weights that :meth:`load_shared_state` has left in a checkpoint's files."""
        if self.selected_weights is not None:
            self.selected_weights = read_weights(components, self.selected_weights)

    def checkpoint_state(self, components: Components) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return (the state shared by all ranks, the state of this rank), including that of the components."""
        shared, per_rank = split_training_state(components.training, replicated=components.exchange.replicated)
        shared |= {
            "place": dict(vars(self.progress)),
            "costs": self.costs.state_dict(),
            "record": self.record.state_dict(),
            "schedule": self.schedule.state_dict(),
            "patience": self.patience.state_dict() if self.patience else None,
            "samples": components.fingerprint,
            "order": components.loader.position_after(self.steps_since_rewind(self.progress.step)),
            "data": components.data,
            "probe": components.probe,
            "sources": components.sources,
            "epoch_steps": self.steps_per_epoch * components.exchange.num_workers,
            "answer": self.selected_weights,
            "answer_plan": self.selected_plan.as_dict(),
            "corrections": [],
            "samples_may_differ": False,
        }
        if position := components.loader.state_dict(self.steps_since_rewind(self.progress.step)):
            shared["stream"] = position
        if components.partition.checksum:
            shared["partition"] = components.partition.checksum
        per_rank |= {
            "exchange": components.exchange.state_dict(),
            "losses": self.losses.state_dict(),
            "taken": self.local_steps,
            "random": get_rng_states(components.device),
        }
        if self.earlier_sizes:
            shared["sizes"] = list(self.earlier_sizes)
        if components.example_batch is not None:
            shared["example_batch"] = components.example_batch
        if components.config.task is not None:
            shared["task_inputs"] = store_inputs(components.training.setting.inputs)
        objects = {"task": components.task.state_dict(), "attributes": components.attributes.state_dict()}
        per_rank |= {key: value for key, value in objects.items() if value}
        shared |= {key: value for key, value in (objects | {"answer_objects": self.selected_objects}).items() if value}
        if components.comm.size > 1:
            states = [regularizer.state_dict() for regularizer in custom_regularizers(components.training)]
            if any(states):
                per_rank["custom_regularizers"] = states
        if self.beginning_key:
            shared["beginning"] = self.beginning_key
        if self.length.extra_epochs:
            shared["extra_epochs"] = self.length.extra_epochs
        optional = {
            "scaler": self.scaler.state_dict(),
            "callbacks": components.callbacks.state_dict(),
            "regularizer_losses": self.regularizer_losses.state_dict() if len(self.regularizer_losses) else {},
            "step_series": {} if self.step_series is None else self.step_series.state_dict(),
            "carried": self.recurrent_state.state_dict(),
        }
        per_rank |= {key: value for key, value in optional.items() if value}
        return shared, per_rank

    def load_epoch_values(self, per_rank: dict[str, Any]) -> None:
        """Restore what this rank had measured in the steps of the current epoch."""
        self.losses.load_state_dict(per_rank["losses"])
        self.regularizer_losses.clear()
        if "regularizer_losses" in per_rank:
            self.regularizer_losses.load_state_dict(per_rank["regularizer_losses"])
        if self.step_series is not None:
            self.step_series.load_state_dict(per_rank.get("step_series", {}), self.losses)

    def skip_epoch_values(self) -> None:
        """Continue without these values, which were of other ranks or batches. Their rows of /steps stay."""
        if self.step_series is not None:
            self.step_series.start = self.progress.step

    def load_shared_state(self, shared: dict[str, Any]) -> None:
        """Restore the progress, the record and the schedules from a shared state."""
        self.progress = RunProgress(**shared["place"])
        self.completed_epochs, self.length.extra_epochs = self.progress.epoch, shared.get("extra_epochs", 0)
        self.record.load_state_dict(shared["record"])
        self.selected_weights = shared["answer"] if self.keeps_selected and self.record.selected_epoch else None
        self.selected_plan = selected_plan_of(shared)
        self.selected_objects = shared.get("answer_objects", {})
        self.earlier_sizes = tuple(shared.get("sizes", ())) if self.keeps_selected else ()
        self.schedule.load_state_dict(shared["schedule"])
        if self.patience is not None and shared["patience"] is not None:  # early stopping may be new
            self.patience.load_state_dict(shared["patience"])
