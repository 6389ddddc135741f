"""Report a run's progress while it trains: to the display, the heartbeat and the record."""

import math
import time

from structlearn.hpc.methods.evaluate import Score
from structlearn.hpc.parts import Parts
from structlearn.hpc.reporting.progress import Shown, duration
from structlearn.hpc.reporting.summary import tells_top
from structlearn.hpc.runstate import RunState


class Reporter:
    """Shows and records the progress of a run on this rank.

    Args:
        components: the run's components.
        state: the run's state; rows are added to its record.
    """

    def __init__(self, parts: Parts, state: RunState) -> None:
        self.parts, self.state = parts, state
        self.shown: Shown | None = None
        self._started = self._resumed_at = time.monotonic()
        self._resumed_step = 0

    def start(self, shown: Shown) -> None:
        """Start counting and showing the time and steps of this attempt."""
        self.shown = shown
        self._resumed_at, self._resumed_step = time.monotonic(), self.state.place.step
        self._started = self._resumed_at - self.state.place.seconds

    def seconds(self) -> float:
        """Return the seconds of training so far, summed over all attempts of the run."""
        return time.monotonic() - self._started

    # --- progress --------------------------------------------------------------------------------------

    def show_step(self) -> None:
        """Show the latest step, and write a heartbeat, if they are due."""
        place = self.state.place
        if self.shown is not None and self.shown.due():
            self.shown.step(place.epoch + 1, place.step, self.state.losses.last())
        if self.parts.heartbeat.due():
            self.beat("training")

    def beat(self, doing: str) -> None:
        """Write a heartbeat that names the run's current activity."""
        place, config = self.state.place, self.parts.config
        now, steps = time.monotonic(), config.all_epochs * self.state.steps
        made = place.step - self._resumed_step
        pace = (now - self._resumed_at) / made if made else math.nan  # seconds a step
        self.parts.heartbeat.beat(
            "running",
            doing,
            epoch=place.epoch,
            step=place.step,
            steps_planned=steps,
            seconds=round(now - self._started, 3),
            samples_per_second=round(self.parts.samples_per_step / pace, 1) if made else None,
            seconds_left=round((steps - place.step) * pace, 1) if made else None,
        )

    def show_epoch(self, train_loss: float, valid: Score, test: Score) -> None:
        """Show the losses and accuracies of an epoch that has ended."""
        place = self.state.place
        scores = [f"train {train_loss:.4f}"]
        for name, score in (("valid", valid), ("test", test)):
            if not math.isnan(score.loss):
                accuracy = "" if math.isnan(score.accuracy) else f" {100 * score.accuracy:.2f} %"
                if tells_top(self.parts.objective):
                    accuracy += f" (top 5: {100 * score.top5_accuracy:.2f} %)"
                scores.append(f"{name} {score.loss:.4f}{accuracy}")
        if line := self.parts.pruning.line():
            scores.append(line)
        if self.shown is not None:
            line = f"epoch {place.epoch}/{self.parts.config.all_epochs}  {'  '.join(scores)}  {duration(place.seconds)}"
            self.shown.epoch(line, place.epoch, place.step)
            for text in (*self._ending(), *self.parts.pruning.news(place.ended_by)):
                self.shown.tell(text)
        self.beat("training")

    def show_level(self) -> None:
        """Show what a level of a sparse run has kept, when it begins."""
        if self.shown is not None:
            for text in self.parts.pruning.outlook(self.parts.config.epochs):
                self.shown.tell(text)

    def _ending(self) -> list[str]:
        """Return why the run ends before its last epoch, and with which model; empty if it does not."""
        place, answer = self.state.place, self.state.record.answer()["epoch"]
        ends = "the run ends" if answer == place.epoch else f"the run ends, with the network of epoch {answer}"
        match place.ended_by:
            case "diverged":
                return [f"the training loss is not finite any more: {ends}"]
            case "early_stopping":
                return [f"the validation loss has stopped improving: {ends}"]
            case "pruned":
                return [f"{self.parts.pruning.phase.replace('_', '-')} has stopped improving: {ends}"]
        return []

    # --- record ----------------------------------------------------------------------------------------

    def record_losses(self) -> float:
        """Return the mean training loss since the last evaluation, and add the rows of /steps if configured."""
        every, state = self.parts.config.record.every_steps, self.state
        mean, spans = state.losses.take(self.parts.comm, every)
        for number, loss in enumerate(spans, 1):
            state.record["steps"].append(step=state.place.epoch * state.steps + number * (every or 0), loss=loss)
        return mean

    def record_measured(self) -> None:
        """Record what was measured since the last call. A checkpoint holds only what is in the record."""
        self.parts.watch.record(self.state.record)
        for step, error in self.parts.exchange.consensus_errors:
            self.state.record["consensus"].append(step=step, error=error)
        self.parts.exchange.consensus_errors.clear()

    def record_exchange(self) -> None:
        """Replace /exchange by the current counters, one row for each rank."""
        rows = self.parts.comm.gather(vars(self.parts.exchange.counters), "gather the exchange counters")
        self.state.record["exchange"].clear()
        for rank, row in enumerate(rows):
            self.state.record["exchange"].append(rank=rank, **row)
