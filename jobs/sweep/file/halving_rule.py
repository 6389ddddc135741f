"""The section ``sweep.halving``: its keys, its rungs, and which runs it can compare."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Annotated, Final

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
    `steps`, an epoch is `evaluation.every_steps` steps, the same in all runs. With a number of `tokens`, it has the
    same tokens in all runs, up to rounding to whole steps. A script without `epochs` has rungs until it ends, and fails
    if it has not logged the metric by the first.

    - The seeds of a setting are promoted together. A setting with a diverged run ranks last.
    - A failed or cancelled run is not waited for: the other seeds stand for its setting. If a run is lost with its job,
      the last promotions wait for `retry`.
    - A run that ends before a rung counts at all later rungs with its selected model, or as `monitor.answer` says.
    - If a custom loss varies and a regression's outputs do not predict its targets, runs cannot be compared, and all
      train to their end.
    - A paused run has the state `stopped` and `ended_by: rung` in its files. `structlearn train RUN_DIR/config.yaml`
      trains it to its end, and `--sweep.halving null` does so for all.
    - After resubmitting, new settings compete with the earlier ones, and a new seed trains as far as its setting has.
      Runs that the file no longer lists stay at their next rung, or do not begin. A changed rule applies to what is
      already trained.
    - There is no daemon. A job whose run has paused takes the next promoted run, and submits jobs for the others. Where
      compute nodes may not submit, those wait for a free job or for `retry`.
    """

    metric: Text | None = None
    """Score by which settings are compared, as the mean over their seeds: `valid_accuracy`, `valid_loss`, or `valid_`
    and the name of a metric; null: the runs' `monitor`, or else `valid_accuracy`. Of equal scores the lower loss wins.
    Where `loss` varies, the cross-entropy or the mean squared error is compared instead. For a script it is any name
    that the script logs, except a test score; null: its `monitor`, or else `valid_loss`."""
    mode: Mode | None = None
    """For a script: whether the best run has the lowest metric (`min`) or the highest (`max`); null: as the name
    implies, such as `val_loss` or `val/acc`."""
    factor: Annotated[Count, Field(ge=2, le=100)] = 3
    """The best 1 / `factor` of the settings is promoted from a rung; the next rung has `factor` times the epochs."""
    from_epochs: Count = 1
    """Epochs that every run trains: the first rung. It is below `epochs`, and a multiple of `evaluation.every_epochs`.
    Put it after any warm-up.
    """

    def for_runs(self, configs: Sequence[Config]) -> Halving:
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

    def problems(self, configs: Sequence[Config], step_tokens: Sequence[int] = ()) -> Iterator[str]:
        """Yield a message for each reason why these runs cannot be compared at rungs.

        Args:
            configs: the runs, with the steps of their `tokens` where these are known.
            step_tokens: the tokens in a step of each, if all have their length in `tokens`.
        """
        metric = str(self.for_runs(configs).metric)
        monitors = {config.monitor for config in configs}
        if self.metric is None and len(monitors) > 1 and not (metric == "valid_loss" and _differ_by_loss(configs)):
            yield "sweep.halving.metric: monitor varies over the runs; name the score by which they are compared"
        elif lacking := next((each for each in configs if metric not in _ranking_scores(each)), None):
            yield (
                f"sweep.halving.metric: got {metric}; allowed: {', '.join(_ranking_scores(lacking))}. A built-in "
                f"metric must be in metrics, and a custom one must be the monitor or have a mode"
            )
        if any(isinstance(config.sparsity, ticket) for config in configs):
            yield "sweep.halving: the runs of sparsity.name: ticket restart at each level; leave halving out"
        elif any(config.levels > 1 for config in configs):
            yield "sweep.halving: runs with pruning.sizes train for all epochs at each size; leave one of the two out"
        if any(config.data.validation == 0 for config in configs):
            yield (
                f"sweep.halving: it compares runs by {metric}, but data.validation is 0; hold some samples out, "
                f"for example data.validation: 0.1"
            )
        if metric == "valid_accuracy" and any(each.data.facts.task == "regression" for each in configs):
            yield "sweep.halving.metric: a regression has no valid_accuracy; give valid_loss"
        for key in ("name", "target", "task"):
            if len({getattr(config.data, key, None) for config in configs}) > 1:
                yield f"sweep.halving: data.{key} varies, so scores cannot be compared; make a sweep for each value"
                break
        yield from self._rung_problems(configs, step_tokens)

    def no_pause_message(self, epochs: int) -> str:
        """Return the error message for runs of at most `epochs` epochs, which end before the first rung."""
        return (
            f"sweep.halving.from_epochs: got {self.from_epochs}, but no run has more than "
            f"{format_count(epochs, 'epoch')}, so none would pause; make it smaller than epochs"
        )

    def _rung_problems(self, configs: Sequence[Config], step_tokens: Sequence[int]) -> Iterator[str]:
        """Check that all runs are evaluated at the rungs, after the same steps or tokens if these are their budget."""
        if any(config.tokens and config.steps is None for config in configs):
            yield "sweep.halving: its rungs need the runs' steps, which tokens.per_parameter leaves open; give a number"
            return
        if self.from_epochs >= (most := max(config.epochs for config in configs)):
            yield self.no_pause_message(most)
        if step_tokens:
            pairs = zip(configs, step_tokens, strict=True)
            intervals = [(config.evaluation.every_steps or 0) * tokens for config, tokens in pairs]
            if max(intervals) - min(intervals) >= max(step_tokens):  # more than rounding to whole steps explains
                yield (
                    f"sweep.halving: the runs have from {min(intervals):,} to {max(intervals):,} tokens between two "
                    f"evaluations, so they would be compared after different amounts of training; give each an "
                    f"evaluation.every_steps that makes these equal"
                )
        elif len({config.evaluation.every_steps for config in configs}) > 1:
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
    if config.data.facts.task == "regression" and config.loss is None and config.task is None:
        names += [f"valid_{name}" for name in DEFAULT_REGRESSION_METRICS]
    return list(dict.fromkeys([*names, *([config.monitor.name] if config.monitor else [])]))


def _differ_by_loss(configs: Sequence[Config]) -> bool:
    """Return whether just the runs with a custom loss have a monitor, which is that loss."""
    return all(getattr(each.monitor, "name", None) == (each.loss and "valid_loss") for each in configs)


def losses_differ(configs: Sequence[Config]) -> bool:
    """Return whether the runs use different loss functions, so that their validation losses are not comparable."""
    standardized = [getattr(each.data, "standardize_targets", False) for each in configs]
    measures = [  # a built-in loss is always in the targets' units
        each.loss and (each.loss, is_standardized and not each.loss.is_built_in)
        for each, is_standardized in zip(configs, standardized, strict=True)
    ]
    return any(each != measures[0] for each in measures)


LOSSES_DIFFER: Final = (
    "the loss varies over the runs, so its values cannot be compared: halving uses the cross-entropy or the mean "
    "squared error in its place, and stops no run if the outputs of a regression do not predict its targets"
)


def check_trial_count(runs: int) -> None:
    """Raise ConfigError if a sweep has too many runs for halving."""
    if runs > MAX_TRIALS:
        raise ConfigError(f"sweep.halving: got {runs:,} runs, and {MAX_TRIALS:,} are allowed; make several sweeps")
