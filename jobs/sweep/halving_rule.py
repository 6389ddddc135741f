"""Asynchronous successive halving (ASHA, Li 2020): the ``sweep.halving`` section, and the promotion rule.

The rule is a pure function that stores no decisions: a run's progress shows whether it was promoted. So the rule may be
changed, runs may be added, and a process may die at any moment.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from operator import itemgetter
from typing import Annotated, Final, NamedTuple

from pydantic import Field

from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.metrics import DEFAULT_REGRESSION_METRICS, CustomMetric, Mode, recorded_name
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.methods.options import Count, Text, section
from structlearn.methods.sparsity import ticket

MAX_TRIALS: Final = 20_000
"""Maximum number of runs under halving: jobs decide one at a time, and each decision scans all runs."""


@section
class Halving:
    """Asynchronous successive halving (ASHA; Li et al. 2020): runs pause at rungs, and only the best are promoted.

    A setting is promoted as soon as it is among the best `n // factor` of the `n` that have reached its rung. No job
    waits for stragglers, so more than one in `factor` may be promoted. Once no more can arrive, the best is promoted
    however few there are. A promoted run keeps its id and its schedule, and ends bit-identical to one that never
    paused.

    It works with `grid`, `zip` and `random`, for up to 20,000 runs on one data set with validation samples. With
    `steps`, an epoch is `evaluation.every_steps` steps, the same in all runs. A script without `epochs` has rungs until
    it ends, and fails if it has not logged the metric by the first.

    - The seeds of a setting are promoted together. A setting with a diverged run ranks last.
    - A failed or cancelled run is not waited for: the other seeds stand for its setting. If a run is lost with its job,
      the last promotions wait for `retry`.
    - A run that ends before a rung counts at all later rungs with its selected model, or as `monitor.answer` says.
    - If a custom loss varies and a regression's outputs do not predict its targets, runs cannot be compared, and all
      train to their end.
    - A paused run has the state `stopped` and `ended_by: rung` in its files. `structlearn train RUN_DIR/config.yaml`
      trains it to its end, and `--sweep.halving null` does so for all.
    - After resubmitting, new settings compete with the earlier ones, and a new seed trains as far as its setting has.
      Runs that the file no longer lists stay at their next rung. A changed rule applies to what is already trained.
    - There is no daemon. A job whose run has paused takes the next promoted run, and submits jobs for the others. Where
      compute nodes may not submit, those wait for a free job or for `retry`.
    """

    metric: Text | None = None
    """Score by which settings are compared, as the mean over their seeds: `valid_accuracy`, `valid_loss`, or `valid_`
    and the name of a metric; null: the runs' `monitor`, or else `valid_accuracy`. Of equal scores the lower loss wins.
    Where `loss` varies, the cross-entropy or the mean squared error is compared instead. For a script it is any name
    that the script logs; null: its `monitor`, or else `valid_loss`."""
    mode: Mode | None = None
    """For a script: whether the best run has the lowest metric (`min`) or the highest (`max`); null: as the name
    implies, such as `val_loss` or `val/acc`."""
    factor: Annotated[Count, Field(ge=2, le=100)] = 3
    """The best 1 / `factor` of the settings is promoted from a rung; the next rung has `factor` times the epochs."""
    from_epochs: Count = 1
    """Epochs that every run trains: the first rung. It is below `epochs`, and a multiple of `evaluation.every_epochs`.
    Put it after any warm-up.
    """

    def for_runs(self, configs: Sequence[Config]) -> "Halving":
        """Return the rule with the metric that it has for these runs."""
        monitors = (config.monitor.name for config in configs if config.monitor)
        return replace(self, metric=self.metric or next(monitors, "valid_accuracy"))

    @property
    def column(self) -> str:
        """The column of the records that scores hold beside the loss."""
        return "valid_accuracy" if self.metric in {None, "valid_loss"} and not self.mode else str(self.metric)

    def rungs(self, epochs: int) -> list[int]:
        """Return the rungs below a number of epochs."""
        found, rung = [], self.from_epochs
        while rung < epochs:
            found.append(rung)
            rung *= self.factor
        return found

    def problems(self, configs: Sequence[Config]) -> Iterator[str]:
        """Yield a message for each reason why these runs cannot be compared at rungs."""
        metric = str(self.for_runs(configs).metric)
        if self.metric is None and len({config.monitor for config in configs}) > 1:
            yield "sweep.halving.metric: monitor varies over the runs; name the score by which they are compared"
        elif lacking := next((each for each in configs if metric not in _ranking_scores(each)), None):
            yield (
                f"sweep.halving.metric: got {metric}; allowed: {', '.join(_ranking_scores(lacking))}. A built-in "
                f"metric must be in metrics, and a custom one must be the monitor or have a mode"
            )
        if self.from_epochs >= (most := max(config.epochs for config in configs)):
            yield self.no_pause_message(most)
        if any(isinstance(config.sparsity, ticket) for config in configs):
            yield "sweep.halving: the runs of sparsity.name: ticket restart at each level; leave halving out"
        elif any(config.levels > 1 for config in configs):
            yield "sweep.halving: runs with pruning.sizes train for all epochs at each size; leave one of the two out"
        if any(config.data.validation == 0 for config in configs):
            yield (
                f"sweep.halving: it compares runs by {metric}, but data.validation is 0; hold some samples out, "
                f"for example data.validation: 0.1"
            )
        if metric == "valid_accuracy" and any(getattr(each.data, "task", "") == "regression" for each in configs):
            yield "sweep.halving.metric: a regression has no valid_accuracy; give valid_loss"
        for key in ("name", "target", "task"):
            if len({getattr(config.data, key, None) for config in configs}) > 1:
                yield f"sweep.halving: data.{key} varies, so scores cannot be compared; make a sweep for each value"
                break
        yield from self._interval_problems(configs)

    def no_pause_message(self, epochs: int) -> str:
        """Return the error message for runs of at most `epochs` epochs, which end before the first rung."""
        return (
            f"sweep.halving.from_epochs: got {self.from_epochs}, but no run has more than "
            f"{format_count(epochs, 'epoch')}, so none would pause; make it smaller than epochs"
        )

    def _interval_problems(self, configs: Sequence[Config]) -> Iterator[str]:
        """Check that all runs are evaluated at the rungs, after the same number of steps if that is their budget."""
        if len({config.evaluation.every_steps for config in configs}) > 1:
            yield (
                "sweep.halving: evaluation.every_steps varies (its default follows steps), so runs would be compared "
                "after different numbers of steps; give one value for all"
            )
        if self.from_epochs % (every := math.lcm(*{config.evaluation.every_epochs for config in configs})):
            yield (
                f"sweep.halving.from_epochs: got {self.from_epochs}, but not all runs are evaluated then "
                f"(evaluation.every_epochs); give a multiple of {every}"
            )


def _ranking_scores(config: Config) -> list[str]:
    """Return the scores that a run is certain to record with a direction."""
    directed = [each for each in config.metrics if not isinstance(each, CustomMetric) or each.mode]
    names = [f"valid_{name}" for name in ("accuracy", "loss", *map(recorded_name, directed))]
    if getattr(config.data, "task", "") == "regression" and config.loss is None and config.task is None:
        names += [f"valid_{name}" for name in DEFAULT_REGRESSION_METRICS]
    return list(dict.fromkeys([*names, *([config.monitor.name] if config.monitor else [])]))


def losses_differ(configs: Sequence[Config]) -> bool:
    """Return whether the runs use different loss functions, so that their validation losses are not comparable."""
    measures = [each.loss and (each.loss, getattr(each.data, "standardize_targets", False)) for each in configs]
    return any(each != measures[0] for each in measures)


LOSSES_DIFFER: Final = (
    "the loss varies over the runs, so its values cannot be compared: halving uses the cross-entropy or the mean "
    "squared error in its place, and stops no run if the outputs of a regression do not predict its targets"
)


def check_trial_count(runs: int) -> None:
    """Raise ConfigError if a sweep has too many runs for halving."""
    if runs > MAX_TRIALS:
        raise ConfigError(f"sweep.halving: got {runs:,} runs, and {MAX_TRIALS:,} are allowed; make several sweeps")


Score = Sequence[float] | None
"""The value in the rule's `column` (an accuracy of 0 in a regression) and the loss; None if either is not finite."""


@dataclass
class Trial:
    """A run that takes part in halving. The field names are stored in ``halving.json``.

    Attributes:
        id: the run's id.
        setting: a key shared by the runs that differ only in their seeds.
        epochs: the planned number of epochs; 0 for a script that does not say.
        needs: a key shared by the runs that have the same resources.
        epoch: the number of epochs it had trained when a job last released it.
        until: the epoch up to which a job is to train it; 0 if no job has it.
        done: whether it has finished, possibly by early stopping.
        out: whether it has failed or is cancelled. No other run waits for it.
        scores: its score at each rung that it has reached, followed by that of its selected model if it is done.
        unread: whether its record could not be read. It ranks last until reading succeeds.
        aside: whether it was removed from the sweep file. It does not compete, and stays at its next rung.
        loss_column: the column of its record with the loss by which it is compared.
        incomparable: whether the ranking depends on that loss, but its record lacks it.
        minimized: whether its record says that lower values of the rule's metric are better.
        answer: whether a finished script counts with its `best` or its `last` value; empty until that has been read.
    """

    id: str
    setting: str
    epochs: int
    needs: str = ""
    epoch: int = 0
    until: int = 0
    done: bool = False
    out: bool = False
    scores: list[Score] = field(default_factory=list)
    unread: bool = False
    aside: bool = False
    loss_column: str = "valid_loss"
    incomparable: bool = False
    minimized: bool = False
    answer: str = ""

    def score(self, level: int) -> Score:
        """Return the score at rung number `level`. A final score holds for all later rungs, a divergence for all."""
        return self.scores[-1] and self.scores[min(level, len(self.scores) - 1)]


Setting = Sequence[Trial]


class Rung(NamedTuple):
    """The settings at a rung, or at the end."""

    epochs: int
    ranked: list[Setting]
    """Settings with a run that has reached it, best first."""
    promoted: list[Setting]
    """Settings that are promoted from it, or have been."""


class HalvingDecision(NamedTuple):
    """The result of applying the halving rule."""

    rungs: list[Rung]
    """All rungs; the last is the end of the longest runs."""
    due: dict[str, int]
    """Runs that should train, with the epoch at which they pause: highest rung first, and within a rung best first."""


def apply_halving_rule(rule: Halving, trials: Iterable[Trial], *, growing: bool = False) -> HalvingDecision:
    """Return which runs should train, and up to which epoch.

    A setting is promoted from a rung when all its runs have reached it, and it is among the best n // factor of the n
    settings there. Once no more settings can arrive, the best one is promoted even if n is smaller than the factor. If
    some runs cannot be compared, all are promoted. `growing` means that a search will add more settings.
    """
    settings: dict[str, list[Trial]] = {}
    aside = {}
    for trial in trials:
        if not trial.aside:
            settings.setdefault(trial.setting, []).append(trial)
        elif trial.until:
            aside[trial.id] = max(trial.until, rule.from_epochs)
    field: list[Setting] = list(settings.values())
    end = max(trial.epochs or _horizon(rule, trial) for setting in field for trial in setting)
    factor = 1 if any(trial.incomparable for setting in field for trial in setting) else rule.factor
    rungs, due = [], dict[str, int]()
    for level, epochs in enumerate([*rule.rungs(end), end]):
        for setting in field:
            for trial in setting:
                if not (trial.done or trial.out) and (trial.until or trial.epoch < epochs):
                    due.pop(trial.id, None)
                    due[trial.id] = epochs
        coming = {trial.setting for setting in field for trial in setting if trial.id in due and trial.epoch < epochs}
        merits = [(merit, setting) for setting in field if (merit := _ranking_key(rule, setting, level))]
        ranked = [setting for _, setting in sorted(merits, key=itemgetter(0))]
        quota = max(len(ranked) // factor, 0 if due or growing else 1)
        best = [each for each in ranked[:quota] if each[0].setting not in coming and not all(run.out for run in each)]
        past = [each for each in field if _was_promoted(each, epochs, epochs * rule.factor)]
        field = list({each[0].setting: each for each in best + past}.values()) if epochs < end else []
        rungs.append(Rung(epochs, ranked, field))
    return HalvingDecision(rungs, dict(sorted((due | aside).items(), key=itemgetter(1), reverse=True)))


def _horizon(rule: Halving, trial: Trial) -> int:
    """Return what stands for the length of a run that has not said it: its end, or else its next rung."""
    if trial.done:
        return max(trial.epoch, 1)
    return rule.rungs(rule.factor * max(trial.epoch + 1, trial.until, rule.from_epochs))[-1]


def _was_promoted(setting: Setting, rung: int, following: int) -> bool:
    """Return whether a setting was already promoted from a rung. A run abandoned between two rungs competes again."""
    return any(run.until > rung or run.epoch >= following or (run.done and run.epoch > rung) for run in setting)


def _ranking_key(rule: Halving, setting: Setting, level: int) -> tuple[float, float, float, str] | None:
    """Return the sort key of a setting at a rung, best first; None if none of its runs has reached the rung."""
    there = [run for run in setting if run.done or level < len(run.scores)]
    if not there:
        return None
    diverged, value, loss = mean_score(there, level)
    sign = 0 if rule.metric == "valid_loss" and not rule.mode else 1 if any(run.minimized for run in there) else -1
    return diverged, sign * value, loss, setting[0].setting


def mean_score(setting: Setting, level: int) -> tuple[float, float, float]:
    """Return the fraction of a setting's runs at a rung that diverged, and the mean score and loss of the others.

    The fraction is infinite if all runs at the rung have failed or are cancelled.
    """
    scores = [run.score(level) for run in setting if not run.out and (run.done or level < len(run.scores))]
    finite = list(filter(None, scores))
    if not finite:
        return 1.0 if scores else math.inf, 0.0, 0.0
    value, loss = map(math.fsum, zip(*finite, strict=True))
    return 1 - len(finite) / len(scores), value / len(finite), loss / len(finite)
