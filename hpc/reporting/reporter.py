"""Report a run's progress while it trains: to the display, the heartbeat and the record."""

import logging
import math
import time
from pathlib import Path
from typing import Final

import torch

from structlearn.hpc.accelerator.device_setup import describe_device
from structlearn.hpc.config.loading import config_to_dict
from structlearn.hpc.methods.penalty_terms import has_penalty, penalty_terms
from structlearn.hpc.reporting.json_summary import shows_top5, summarize_learning, summarize_length, summarize_metrics
from structlearn.hpc.reporting.lagging_average import lagging_average_warning
from structlearn.hpc.reporting.method_series import MethodSeries
from structlearn.hpc.reporting.progress_display import ProgressDisplay, SilentDisplay, format_duration
from structlearn.hpc.reporting.pruning_report import build_pruning_report
from structlearn.hpc.reporting.step_rows import StepRows
from structlearn.hpc.run_warnings import Scope, save_warnings
from structlearn.hpc.runtime.console import format_loss, format_metric
from structlearn.hpc.state.components import Components
from structlearn.hpc.state.run_state import RunState
from structlearn.hpc.state.step_series import mean_by_name
from structlearn.hpc.task.score import Score
from structlearn.migrations.corrections import BegunRun, last_correction

_MAX_SHOWN_METRICS: Final = 6


class Reporter:
    """Shows and records the progress of a run on this rank.

    Args:
        components: the run's components.
        state: the run's state; rows are added to its record.
    """

    def __init__(self, components: Components, state: RunState) -> None:
        self.components, self.state = components, state
        self.pruning = build_pruning_report(components.config, components.training)
        self.display: ProgressDisplay = SilentDisplay()
        self._started = self._resumed_at = time.monotonic()
        self._resumed_step = 0
        self._has_warned_of_rounds = False
        self._series = MethodSeries(lambda text: self.warn(text, "run"))
        self.steps = None if state.step_series is None else StepRows(state, state.step_series, self._series)
        self._step_loss = math.nan
        """The last loss of this epoch that the display has fetched. The status reuses it, so as not to synchronize."""

    def start(self, display: ProgressDisplay) -> None:
        """Start counting and showing the time and steps of this attempt."""
        self.display = display
        self.pruning.start()
        self._resumed_at, self._resumed_step = time.monotonic(), self.state.progress.step
        self._started = self._resumed_at - self.state.progress.seconds

    def seconds(self) -> float:
        """Return the seconds of training so far, summed over all attempts of the run."""
        return time.monotonic() - self._started

    # --- progress --------------------------------------------------------------------------------------

    def show_step(self) -> None:
        """Show the latest step, and write a heartbeat, if they are due."""
        progress = self.state.progress
        if self.display.due():
            self._step_loss = self.state.losses.last()
            self.display.step(progress.epoch + 1, progress.step, self._step_loss)
        if self.components.heartbeat.is_due():
            self.write_heartbeat("training")

    def write_heartbeat(self, activity: str) -> None:
        """Write a heartbeat that names the run's current activity."""
        progress, now, steps = self.state.progress, time.monotonic(), self.state.length.total_steps
        made = progress.step - self._resumed_step
        pace = (now - self._resumed_at) / made if made else math.nan  # seconds a step
        self.components.heartbeat.beat(
            "running",
            activity,
            lambda: summarize_learning(self.components, self.state.record, self._step_loss),
            epoch=progress.epoch,
            epochs=self.state.length.total_epochs,
            step=progress.step,
            **summarize_length(self.components, self.state),
            steps_planned=steps,
            seconds=round(now - self._started, 3),
            samples_per_second=round(self.components.samples_per_step / pace, 1) if made else None,
            seconds_left=round((steps - progress.step) * pace, 1) if made else None,
            **summarize_metrics(self.components, self.state.record.selected_row()),
        )

    def show_epoch(self, train_loss: float, valid: Score, test: Score) -> None:
        """Show the scores of an epoch that has ended."""
        progress = self.state.progress
        scores = [f"train {format_loss(train_loss)}"]
        for name, score in (("valid", valid), ("test", test)):
            if not math.isnan(score.loss):
                accuracy = "" if math.isnan(score.accuracy) else f" {100 * score.accuracy:.2f} %"
                if shows_top5(self.components.task):
                    accuracy += f" (top 5: {100 * score.top5_accuracy:.2f} %)"
                metrics = "".join(f" {key} {format_metric(score.metrics[key])}" for key in self._shown_metrics(score))
                scores.append(f"{name} {format_loss(score.loss)}{accuracy}{metrics}")
        row = self.state.record["epochs"].last()  # it has the strengths that the epoch was trained with
        scores += [f"{name} {row[name]:.2g}" for name in self.components.training.strengths]
        if line := self.pruning.epoch_summary():
            scores.append(line)
        position = f"epoch {progress.epoch}/{self.state.length.total_epochs}"
        if self.components.config.steps:
            position = f"step {progress.step}/{self.state.length.total_steps}"
        line = "  ".join([position, *scores])
        if progress.seconds >= 1:
            line += f"  {format_duration(progress.seconds)} elapsed"
        self.display.epoch(line, progress.epoch, progress.step)
        self._show_epoch_messages()
        self.write_heartbeat("training")

    def _show_epoch_messages(self) -> None:
        progress = self.state.progress
        for text in (*self._early_end_messages(), *self.pruning.epoch_messages(progress.ended_by)):
            self.display.message(text)
        every_steps = self.state.length.steps_per_epoch if self.components.config.steps else None
        for text in self.pruning.epoch_warnings(every_steps):
            self.warn(text, "run")
        if progress.ended_by:
            for text in (*self.pruning.final_warnings(progress.ended_by), *self._final_method_warnings()):
                self.warn(text, "attempt")

    def _final_method_warnings(self) -> list[str]:
        """Return warnings about methods that have not helped the run as they should."""
        if self.state.progress.ended_by == "diverged":
            return []
        epochs = self.state.record["epochs"].arrays()
        warnings = (
            self.components.training.auto_strength.floor_warning(),
            lagging_average_warning(self.components.config, epochs["step"], epochs["valid_loss"]),
        )
        return [text for text in warnings if text]

    def _shown_metrics(self, score: Score) -> list[str]:
        """Return the metrics that a line has room for, with the monitor first."""
        return sorted(score.metrics, key=lambda name: name != self.components.metrics.monitor)[:_MAX_SHOWN_METRICS]

    def show_message(self, text: str) -> None:
        """Show a line between those of the epochs."""
        self.display.message(text)

    def warn(self, text: str, scope: Scope) -> None:
        """Show a warning, and keep it for ``status`` and the report."""
        self.show_message(text)
        if self.components.comm.rank == 0:
            save_warnings(Path(self.components.config.run_dir), [text], scope)

    def log(self, level: int, text: str) -> None:
        """Show a message of the training core, unless its level of `logging` is only for debugging."""
        if level >= logging.WARNING:
            self.warn(text, "run")
        elif level >= logging.INFO:
            self.show_message(text)

    def show_level(self) -> None:
        """Show what a level of a sparse run has kept, when it begins."""
        for text in self.pruning.start_messages(self.components.config.epochs):
            self.display.message(text)
        for text in self.pruning.start_warnings():
            self.warn(text, "attempt")

    def _early_end_messages(self) -> list[str]:
        """Return why the run ends before its last epoch, and with which model; empty if it does not."""
        progress, selected = self.state.progress, self.state.record.selected_row()
        ends = "the run ends"
        if selected["epoch"] != progress.epoch:
            unit = "step" if self.components.config.steps else "epoch"
            ends += f", with the network of {unit} {selected[unit]}"
        match progress.ended_by:
            case "diverged":
                return [f"the training loss is not finite any more: {ends}"]
            case "early_stopping":
                return [f"{self.state.record.monitor or 'the validation loss'} has stopped improving: {ends}"]
            case "callback":
                return [f"a callback has asked to stop: {ends}"]
            case "pruned":
                return [f"{self.components.training.cuts.phase.replace('_', '-')} has stopped improving: {ends}"]
        return []

    # --- record ----------------------------------------------------------------------------------------

    def record_losses(self) -> float:
        """Return the mean training loss since the last evaluation, and add the rows of /steps if configured."""
        self._step_loss = math.nan
        if self.steps is not None:
            self.steps.record(self.components, ends_epoch=True)
        return self.state.losses.reduce_and_reset(self.components.comm)

    def record_open_steps(self) -> None:
        """Add the rows of /steps that the current epoch has so far. Collective, at a pause."""
        if self.steps is not None:
            self.steps.record(self.components)

    def collect_terms(self) -> dict[str, float]:
        """Return the terms beside the loss for the epoch's row, if the run has any. Collective, before a cut."""
        training, comm, terms = self.components.training, self.components.comm, {}
        if training.regularizers.each:
            losses = list(filter(math.isfinite, self.state.regularizer_losses.tolist()))
            totals, counts = zip(*comm.all_gather([sum(losses), len(losses)], "average the regularizers"), strict=True)
            self.state.regularizer_losses.clear()
            if any(counts):
                terms["regularizer_loss"] = sum(totals) / sum(counts)
        if has_penalty(training):
            own = {"penalty": self._read_penalty()} if self.components.exchange.is_worker else {}
            terms |= mean_by_name(comm.all_gather(own, "average the penalty"))
        return terms

    @torch.no_grad()
    def _read_penalty(self) -> float:
        try:
            return sum(map(float, penalty_terms(self.components.training)))
        except NotImplementedError:  # a custom one needs only its gradient to train
            self._series.warn_once("penalty is not recorded: a custom penalty does not compute its value")
            return math.nan

    def collect_series(self) -> dict[str, float]:
        """Return the methods' own values for the epoch's row, and give the record their columns. Collective."""
        return self._series.collect(self.components, self.state.record)

    def count_costs(self) -> dict[str, float]:
        """Return the costs for the epoch's row. Collective."""
        self.state.costs.gather(self.components.comm)
        return self.state.costs.as_row()

    def record_devices(self) -> None:
        """Add the kinds of device of this attempt's ranks to the record. Collective."""
        kinds = self.components.comm.all_gather(describe_device(self.components.device), "gather the kinds of device")
        self.state.record.devices = list(dict.fromkeys([*self.state.record.devices, *kinds]))

    def record_corrections(self) -> None:
        """Note in the record of a run that has taken no step yet which corrections it has."""
        if not self.state.progress.step:
            run = BegunRun(config_to_dict(self.components.config), self.components.data, self.components.comm.size)
            self.state.record.last_correction = last_correction(run)

    def count_size(self) -> dict[str, float]:
        """Return the model's `flops` and `parameters` for the epoch's row."""
        counter, version = self.state.size_counter, self.components.training.version
        if self.components.callbacks.custom and counter.has_unreported_cut(version):
            self.warn(
                "a callback has changed the model's size. The run cannot build that model again, so it can be neither "
                'resumed nor loaded; prune with pruning: {name: "module:Class"} instead',
                "run",
            )
        return counter.size(version)

    def record_measured(self) -> None:
        """Record what was measured since the last call. A checkpoint holds only what is in the record."""
        self.components.callbacks.record(self.state.record)
        for step, error in self.components.exchange.consensus_errors:
            self.state.record["consensus"].append(step=step, error=error)
        self.components.exchange.consensus_errors.clear()

    def record_exchange(self) -> None:
        """Replace /exchange by the current counters, one row for each rank, and warn once of slow rounds."""
        exchange = self.components.exchange
        warning = exchange.slow_rounds_warning()
        if warning and not self._has_warned_of_rounds:
            self._has_warned_of_rounds = True
            self.warn(warning, "attempt")
        own = exchange.counters.as_row()
        if exchange.is_asynchronous:
            own["steps"] = self.state.local_steps
        rows = self.components.comm.all_gather(own, "gather the exchange counters")
        self.state.record["exchange"].clear()
        for rank, row in enumerate(rows):
            self.state.record["exchange"].append(rank=rank, **row)
