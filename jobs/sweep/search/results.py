"""The one reader of results. All searches learn from here how far a run is, and what it has scored."""

import json
import math
import re
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, NamedTuple

from structlearn.arguments.score_names import mode_by_name
from structlearn.hpc.config.halving_rung import paused_epoch
from structlearn.hpc.locks.hdf5_unlocked import open_unlocked
from structlearn.hpc.run_folder import CONFIG_FILE, RECORD_FILE, read_status
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.file.expansion import ExpandedSweep
from structlearn.jobs.sweep.file.halving_rule import Halving
from structlearn.jobs.sweep.file.script_runs import ScriptRun
from structlearn.jobs.sweep.state.attempts import is_cancelled, is_cancelled_by_name, needs_manual_retry, read_attempts
from structlearn.jobs.sweep.state.script_results import read_best_value, script_answer


class Progress(NamedTuple):
    """How far a run is.

    Attributes:
        state: "given up": the user has cancelled it by its id. "interrupted": it was cancelled with others, or its
            folder is gone. "failed": no job will restart it. "paused": it is at a rung. "open": it has yet to train.
        status: the content of its status file.
    """

    state: Literal["open", "paused", "done", "failed", "given up", "interrupted"]
    status: Mapping[str, Any]


def read_progress(run_dir: Path) -> Progress:
    """Return how far a run is."""
    status = read_status(run_dir)
    if status.get("state") == "done":
        return Progress("done", status)
    attempts = read_attempts(run_dir)
    if is_cancelled_by_name(attempts):
        return Progress("given up", status)
    if is_cancelled(attempts) or not (run_dir / CONFIG_FILE).exists():
        return Progress("interrupted", status)
    if needs_manual_retry(attempts):
        return Progress("failed", status)
    return Progress("paused" if paused_epoch(status) else "open", status)


class Result(NamedTuple):
    """What is known about a run, or about all runs of a setting.

    Attributes:
        state: "open": it has no score yet. "paused": it is at a rung. "done". "failed": it has failed for good,
            diverged, or recorded no score. "cancelled": it says nothing about its setting.
        epoch: the number of epochs trained.
        score: the objective if it is paused or done, negated if higher values are better.
    """

    state: Literal["open", "paused", "done", "failed", "cancelled"] = "open"
    epoch: int = 0
    score: float | None = None


@dataclass
class Objective:
    """The score by which settings are compared.

    Attributes:
        name: its name in the runs' records.
        mode: "min" or "max"; empty until the first record has been read, which knows the direction of its metrics.
    """

    name: str
    mode: str = ""

    def read_result(self, run_dir: Path) -> Result:
        """Return a run's result: the score of its selected model if it is done, or that at its rung."""
        state, status = read_progress(run_dir)
        if state in {"given up", "interrupted"}:
            return Result("cancelled")
        if state == "failed":
            return Result("failed")
        if state == "open":
            return Result("open")
        done, epoch = state == "done", int(status.get("epoch", 0))
        try:
            score = self.read_score(run_dir, status)
        except (OSError, RuntimeError):  # the next job reads it again
            score = None
        if score is None:
            return Result("failed", epoch)
        return Result("done" if done else "paused", epoch, self.signed(score))

    def read_score(self, run_dir: Path, status: Mapping[str, Any]) -> float | None:
        """Return the score of a run that is done or paused; None if it has diverged, or has no finite one.

        Raises:
            OSError, RuntimeError: its record cannot be read.
        """
        from structlearn.hpc.script.script_record import has_diverged  # loads h5py

        done = status.get("state") == "done"
        if "diverged" in {status.get("ended_by"), status.get("failed")}:
            return None
        if "logged" not in status:
            score = self._read_epoch(run_dir, 0 if done else int(status.get("epoch", 0)))
        elif has_diverged(status["logged"], self.name) or self.name not in status["logged"]:
            return None
        elif done and script_answer(run_dir, self.name) == "best":
            score = read_best_value(run_dir, self.name, self.mode, default=status["logged"][self.name])
        else:
            score = status["logged"][self.name]
        return score if math.isfinite(score) else None

    def signed(self, score: float) -> float:
        """Negate a score if higher values are better."""
        return score if self.mode == "min" else -score

    def _read_epoch(self, run_dir: Path, epoch: int) -> float:
        """Return the score after an epoch, or for 0 that of the selected model; NaN if the record has none."""
        try:
            with open_unlocked(run_dir / RECORD_FILE) as file:
                table = file["epochs"]
                epochs = table["epoch"][()].tolist()
                row = epochs.index(epoch or file.attrs.get("answer_epoch", max(epochs)))
                names = (self.name, "valid_loss")
                score, loss = (float(table[name][row]) if name in table else math.nan for name in names)
                modes = json.loads(file.attrs.get("metrics", "{}"))
        except (KeyError, ValueError):
            return math.nan
        if self.name == "valid_accuracy" and math.isnan(score) and math.isfinite(loss) and not self.mode:
            self.name, score = "valid_loss", loss  # custom data have turned out to be a regression
        if not self.mode and math.isfinite(score):
            short = self.name.removeprefix("valid_")
            self.mode = modes.get(short) or mode_by_name(short) or "max"
        return score


def choose_objective(sample: ExpandedSweep, user: str) -> Objective:
    """Return the metric of halving, or else the runs' monitor. Raises ConfigError if `user` cannot compare by it."""
    scripts = [run.launch for run in sample.runs if isinstance(run, ScriptRun)]
    configs = [] if scripts else [run.config for run in sample.runs]
    monitors = {(each.monitor, each.mode) if each.monitor else ("valid_loss", "min") for each in scripts} | {
        (each.monitor.name, each.monitor.mode or "") if each.monitor else ("valid_accuracy", "") for each in configs
    }
    if len(monitors) > 1 and not sample.halving:
        raise ConfigError(f"{user} optimizes the monitor, which varies over the runs; give one for all")
    name, mode = min(monitors)
    if sample.halving and (len(monitors) > 1 or sample.halving.metric != name or sample.halving.mode):
        name, mode = str(sample.halving.metric), sample.halving.mode or ""
    if any(config.data.validation == 0 for config in configs):
        raise ConfigError(
            f"{user} compares runs by {name}, but data.validation is 0; hold some samples out, for example "
            f"data.validation: 0.1"
        )
    is_loss = name == "valid_loss" or any(getattr(each.data, "task", "") == "regression" for each in configs)
    if is_loss and name in {"valid_loss", "valid_accuracy"} and sample.kind.loss_columns(sample.runs):
        raise ConfigError(
            f"{user} would compare runs by valid_loss, but the loss varies over them; make one of their "
            "metrics the monitor"
        )
    return Objective(name, mode)


def is_test_score(name: str) -> bool:
    """Return whether a name, such as `test/acc` or `bestTestLoss`, says that it is measured on the test set."""
    return re.search(r"(?<![A-Za-z])(test|TEST)|Test", name) is not None


def check_objective(name: str, user: str, *, begun_with: str = "") -> list[str]:
    """Refuse to let `user` choose by a test score. Return a warning instead if the sweep has `begun_with` that score.

    Raises:
        ConfigError: the name is that of a test score.
    """
    if not is_test_score(name):
        return []
    problem = f"{user} would choose by {name}, but the test score must choose nothing"
    if name != begun_with:
        raise ConfigError(f"{problem}; log a validation score, and make that the monitor")
    return [f"{problem}; this sweep began so and continues, but its test scores are too good"]


def find_validation_score(logged: Mapping[str, Any]) -> Objective:
    """Return a validation score that a script has logged, a maximized one first; its name is empty if there is none."""
    from structlearn.hpc.script.script_record import implied_answer  # loads h5py

    names = [name for name in logged if implied_answer(name) == "best" and not is_test_score(name)]
    for mode in ("max", "min"):
        for name in names:
            if mode_by_name(name) == mode:
                return Objective(name, mode)
    return Objective("")


def mean_result(results: Sequence[Result]) -> Result:
    """Return the result of a setting, from those of its runs. Cancelled runs do not count.

    If some runs have failed, it counts as paused before the first epoch: behind all settings without such a run.
    """
    counted = [each for each in results if each.state != "cancelled"]
    states, scores = {each.state for each in counted}, [each.score for each in counted if each.score is not None]
    if "open" in states or not scores:
        return Result("open" if "open" in states else "failed" if counted else "cancelled")
    epoch = 0 if "failed" in states else round(statistics.fmean(each.epoch for each in counted))
    return Result("done" if states == {"done"} else "paused", epoch, statistics.fmean(scores))


Score = Sequence[float] | None
"""The value in halving's `column` (an accuracy of 0 in a regression) and the loss; None if either is not finite."""


class EpochScores(NamedTuple):
    """What halving reads from a record. An unreadable one has no scores.

    Attributes:
        scores: the score after each epoch.
        selected_epoch: the epoch with which a finished run counts.
        incomparable: whether the ranking depends on a loss that the record lacks.
        minimized: whether lower values of the rule's metric are better.
    """

    scores: dict[int, Score]
    selected_epoch: int = 0
    incomparable: bool = False
    minimized: bool = False


def read_epoch_scores(run_dir: Path, loss_column: str, rule: Halving) -> EpochScores:
    """Return a run's scores under a halving rule."""
    read = _read_script_scores if rule.mode else _read_scores
    return read(run_dir / RECORD_FILE, loss_column, rule)


def _read_scores(record: Path, loss_column: str, rule: Halving) -> EpochScores:
    try:
        with open_unlocked(record) as file:
            table = file["epochs"]
            epochs, valid_losses = (table[name][()].tolist() for name in ("epoch", "valid_loss"))
            values, losses = (
                table[name][()].tolist() if name in table else [math.nan] * len(epochs)
                for name in (rule.column, loss_column)
            )
            name = rule.column.removeprefix("valid_")
            mode = json.loads(file.attrs.get("metrics", "{}")).get(name) or mode_by_name(name)
            selected_epoch = int(file.attrs.get("answer_epoch", max(epochs, default=0)))
        rows = list(zip(epochs, values, valid_losses, losses, strict=True))
    except (OSError, KeyError, ValueError, RuntimeError):
        return EpochScores({})
    scores: dict[int, Score] = dict.fromkeys(epochs)
    lacking = False
    for epoch, value, valid_loss, loss in rows:
        if math.isfinite(valid_loss) and (math.isfinite(value) or rule.column == "valid_accuracy"):
            scores[epoch] = [value if math.isfinite(value) else 0.0, math.inf if math.isnan(loss) else loss]
            lacking |= math.isnan(loss) and (rule.metric == "valid_loss" or math.isnan(value))
    return EpochScores(scores, selected_epoch, lacking, mode == "min")


def _read_script_scores(record: Path, loss_column: str, rule: Halving) -> EpochScores:
    """Read a script, which may log no loss. A rung that it has skipped gets the next epoch's score."""
    from structlearn.hpc.script.script_record import dataset_name

    try:
        with open_unlocked(record) as file:
            names = ("epoch", dataset_name(rule.column), loss_column)
            rows = list(zip(*(file["epochs"][name][()].tolist() for name in names), strict=True))
            selected_epoch = int(file.attrs["answer_epoch"])
    except (OSError, KeyError, ValueError, RuntimeError):
        return EpochScores({}, minimized=rule.mode == "min")
    scores: dict[int, Score] = {
        epoch: [value, loss if math.isfinite(loss) else 0.0] if math.isfinite(value) else None
        for epoch, value, loss in rows
    }
    if scores.get(selected_epoch) and script_answer(record.parent, rule.column) == "best":
        values = {epoch: score[0] for epoch, score in scores.items() if score}
        selected_epoch = (min if rule.mode == "min" else max)(values, key=values.__getitem__)
    for rung in rule.rungs(max(scores, default=0)):
        scores[rung] = scores[min(epoch for epoch in scores if epoch >= rung)]
    return EpochScores(scores, selected_epoch, minimized=rule.mode == "min")
