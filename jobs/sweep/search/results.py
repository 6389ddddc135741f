"""The one reader of results. All searches learn from here how far a run is, and what it has scored."""

import json
import math
import statistics
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, NamedTuple

from structlearn.arguments.score_names import is_test_score, mode_by_name
from structlearn.arguments.selected_epoch import Rule, implied_answer, select_rows, training_rule
from structlearn.hpc.config.halving_rung import paused_epoch
from structlearn.hpc.locks.hdf5_unlocked import open_unlocked
from structlearn.hpc.run_folder import CONFIG_FILE, RECORD_FILE, RECORD_LOST, read_status
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.path_checks import is_existing_file, path_exists
from structlearn.jobs.sweep.file.expansion import ExpandedSweep
from structlearn.jobs.sweep.file.halving_rule import Halving
from structlearn.jobs.sweep.file.script_runs import ScriptRun
from structlearn.jobs.sweep.state.attempts import is_cancelled, is_cancelled_by_name, needs_manual_retry, read_attempts
from structlearn.jobs.sweep.state.selection_rule import FILE_ERRORS, find_unlogged, is_due, read_request, script_answer
from structlearn.jobs.sweep.trial_ranking import State


class Progress(NamedTuple):
    """A run as it will be once it follows its rule.

    Attributes:
        state: how far it is.
        status: the content of its status file.
        run_dir: its folder.
        rule: its rule, if its files do not follow that yet.
        attributes: those of its record under that rule; empty for a script.
    """

    state: State
    status: Mapping[str, Any]
    run_dir: Path
    rule: Rule | None = None
    attributes: Mapping[str, Any] = {}

    @property
    def lacks_record(self) -> bool:
        """Whether its record is missing or damaged. A search then keeps what it has read from that."""
        return self.status.get("error") == RECORD_LOST or not is_existing_file(self.run_dir / RECORD_FILE)


ReadRun = Callable[[str], Progress]
"""Returns the progress of a sweep's run, given its id."""


def read_progress(run_dir: Path, rule: Rule | None = None) -> Progress:
    """Return how far a run is, under a `rule` that is about to be requested, or else its own. Nothing is written."""
    status, rule = read_status(run_dir), rule or read_request(run_dir)
    progress = Progress(_read_state(run_dir, status), status, run_dir)
    if rule is None or not is_due(rule, status) or find_unlogged(rule, run_dir, status):
        return progress
    if "logged" in status:
        return progress._replace(rule=rule)
    from structlearn.jobs.sweep.state.reselection import select_again  # loads h5py

    with suppress(*FILE_ERRORS):  # the run then keeps its earlier rule
        _, record, status = select_again(run_dir, status, rule)
        return progress._replace(status=status, rule=rule, attributes=record.attributes)
    return progress


def _read_state(run_dir: Path, status: Mapping[str, Any]) -> State:
    if status.get("state") == "done":
        return "done"
    attempts = read_attempts(run_dir)
    if is_cancelled_by_name(attempts):
        return "cancelled"
    if is_cancelled(attempts) or not path_exists(run_dir / CONFIG_FILE):
        return "interrupted"
    if needs_manual_retry(attempts):
        return "failed"
    return "paused" if paused_epoch(status) else "open"


class Result(NamedTuple):
    """What is known about a run, or about all runs of a setting.

    Attributes:
        state: how far it is.
        epoch: the number of epochs trained.
        score: the objective if it is paused or done, negated if higher values are better.
    """

    state: State = "open"
    epoch: int = 0
    score: float | None = None


@dataclass
class Objective:
    """The score by which settings are compared.

    Attributes:
        name: its name in the runs' records; if empty, the first script that is read gives its validation score.
        mode: "min" or "max"; empty until the first record has been read, which knows the direction of its metrics.
    """

    name: Annotated[str, "name"]
    mode: Annotated[str, "mode"] = ""

    def read_result(self, run: Progress) -> Result:
        """Return a run's result: the score of its selected model if it is done, or that at its rung."""
        state, status = run.state, run.status
        if state not in {"done", "paused"}:
            return Result(state)
        epoch = int(status.get("epoch", 0))
        if not self.name:
            self.name, self.mode = _find_validation_score(status.get("logged", {}))
        if not self.name or "diverged" in {status.get("ended_by"), status.get("failed")}:
            return Result("diverged", epoch)
        try:
            if "logged" in status:
                score = self._read_logged(run)
            elif state == "done" and self.mode and isinstance(status.get(self.name), float):
                score = status[self.name]  # that of the selected model, without opening the record
            else:
                score = self._read_epoch(run, 0 if state == "done" else epoch)
        except OSError, RuntimeError:
            return Result("unread", epoch)
        return Result(state, epoch, self.signed(score)) if math.isfinite(score) else Result("diverged", epoch)

    def signed(self, score: float) -> float:
        """Negate a score if higher values are better."""
        return score if self.mode == "min" else -score

    def _read_logged(self, run: Progress) -> float:
        """Return a script's result by epoch or else by step, or at a rung its last value; NaN if it has none."""
        from structlearn.hpc.script.script_record import dataset_name, has_diverged  # loads h5py

        last = run.status["logged"]
        if self.name not in last or has_diverged(last, self.name):
            return math.nan
        rule = Rule(script_answer(run.run_dir, self.name, run.rule), dataset_name(self.name), self.mode)
        if run.state == "done" and rule.answer == "best":
            for group in ("epochs", "steps"):
                table, _ = _read_table(run, group, [rule.monitor])
                for selection in select_rows(rule, table):
                    if selection.is_best:
                        return table[rule.monitor][selection.row]
        return float(last[self.name])

    def _read_epoch(self, run: Progress, epoch: int) -> float:
        """Return the score after an epoch, or for 0 that of the selected model; NaN if the record has none."""
        table, attributes = _read_table(run, "epochs", ["epoch", self.name, "valid_loss"])
        epoch = epoch or _selected_epoch(table, attributes)
        if epoch not in table["epoch"]:
            return math.nan
        score, loss = (table[name][table["epoch"].index(epoch)] for name in (self.name, "valid_loss"))
        if self.name == "valid_accuracy" and math.isnan(score) and math.isfinite(loss) and not self.mode:
            self.name, score = "valid_loss", loss  # custom data have turned out to be a regression
        if not self.mode and math.isfinite(score):
            self.mode = _read_mode(attributes, self.name) or "max"
        return score


def _read_table(run: Progress, group: str, names: Sequence[str]) -> tuple[dict[str, list[float]], dict[str, Any]]:
    """Return some columns of a record's group, and the attributes that searches need. A missing column is NaN.

    Raises:
        OSError, RuntimeError: the record cannot be read.
    """
    found, attributes = dict[str, list[float]](), dict[str, Any]()
    with suppress(KeyError, ValueError), open_unlocked(run.run_dir / RECORD_FILE) as file:
        attributes = {name: file.attrs[name] for name in ("answer_epoch", "metrics") if name in file.attrs}
        found = {name: file[group][name][()].tolist() for name in names if name in file[group]}
    count = min(map(len, found.values()), default=0)
    return {name: found.get(name, [math.nan] * count)[:count] for name in names}, {**attributes, **run.attributes}


def _selected_epoch(table: Mapping[str, list[float]], attributes: Mapping[str, Any]) -> int:
    return int(attributes.get("answer_epoch", max(table["epoch"], default=0)))


def _read_mode(attributes: Mapping[str, Any], column: str) -> str:
    return training_rule("best", column, json.loads(attributes.get("metrics", "{}"))).mode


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
    is_loss = name == "valid_loss" or any(each.data.facts.task == "regression" for each in configs)
    if is_loss and name in {"valid_loss", "valid_accuracy"} and sample.kind.loss_columns(sample.runs):
        raise ConfigError(
            f"{user} would compare runs by valid_loss, but the loss varies over them; make valid_accuracy or "
            "one of their metrics the monitor"
        )
    return Objective(name, mode)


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


def _find_validation_score(logged: Mapping[str, Any]) -> tuple[str, str]:
    """Return the name and the mode of a validation score that a script has logged, a maximized one first."""
    names = [name for name in logged if implied_answer(name) == "best" and not is_test_score(name)]
    for mode in ("max", "min"):
        for name in names:
            if mode_by_name(name) == mode:
                return name, mode
    return "", ""


def mean_result(results: Sequence[Result]) -> Result:
    """Return the result of a setting, from those of its runs. Cancelled runs do not count.

    If some runs have failed, it counts as paused before the first epoch: behind all settings without such a run.
    """
    counted = [each for each in results if each.state not in {"cancelled", "interrupted"}]
    states, scores = {each.state for each in counted}, [each.score for each in counted if each.score is not None]
    if states & {"open", "unread"}:
        return Result("open")
    if not scores:
        return Result("failed" if counted else "cancelled")
    epoch = 0 if states & {"failed", "diverged"} else round(statistics.fmean(each.epoch for each in counted))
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


def read_epoch_scores(run: Progress, loss_column: str, rule: Halving) -> EpochScores:
    """Return a run's scores under a halving rule."""
    from structlearn.hpc.script.script_record import dataset_name  # loads h5py

    column = dataset_name(rule.column) if rule.mode else rule.column
    try:
        table, attributes = _read_table(run, "epochs", ["epoch", column, "valid_loss", loss_column])
    except OSError, RuntimeError:
        return EpochScores({}, minimized=rule.mode == "min")
    epochs, selected_epoch = list(map(int, table["epoch"])), _selected_epoch(table, attributes)
    rows = zip(epochs, table[column], table["valid_loss"], table[loss_column], strict=True)
    scores: dict[int, Score] = dict.fromkeys(epochs)
    lacking = False
    for epoch, value, valid_loss, loss in rows:
        if rule.mode:  # a script, which may log no loss
            if math.isfinite(value):
                scores[epoch] = [value, loss if math.isfinite(loss) else 0.0]
        elif math.isfinite(valid_loss) and (math.isfinite(value) or column == "valid_accuracy"):
            scores[epoch] = [value if math.isfinite(value) else 0.0, math.inf if math.isnan(loss) else loss]
            lacking |= math.isnan(loss) and (rule.metric == "valid_loss" or math.isnan(value))
    if not rule.mode:
        return EpochScores(scores, selected_epoch, lacking, _read_mode(attributes, column) == "min")
    if scores.get(selected_epoch):  # otherwise it has diverged
        (selection,) = select_rows(Rule(script_answer(run.run_dir, rule.column, run.rule), column, rule.mode), table)
        selected_epoch = epochs[selection.row]
    for rung in rule.rungs(max(scores, default=0)):  # one that the script has skipped gets the next epoch's score
        scores[rung] = scores[min(epoch for epoch in scores if epoch >= rung)]
    return EpochScores(scores, selected_epoch, minimized=rule.mode == "min")
