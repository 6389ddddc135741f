"""The section `sweep` of a sweep file: its keys, their conflicts, and the limits of its size."""

from collections.abc import Iterator, Mapping
from math import prod
from typing import Annotated, Any, Final, Literal

from pydantic import Field

from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.file.halving_rule import Halving, check_trial_count
from structlearn.jobs.sweep.file.random_search import longest_draw
from structlearn.jobs.sweep.file.resources import FallbackResources
from structlearn.jobs.sweep.file.variant_search import VariantSearch
from structlearn.jobs.sweep.file.variants import VARIANT_KEY, comparable_key
from structlearn.methods.options import Count, Flag, Natural, PathText, Text, section

_Values = dict[Text, Annotated[list[Any], Field(min_length=1)]]
MAX_RUNS: Final = 100_000
"""Maximum number of combinations in a sweep, including the excluded ones."""
MAX_CHARACTERS: Final = 200_000_000
"""Maximum length of the keys and values of all combinations together: each run has its own copy of a long text."""
MAX_SETTINGS: Final = 1000
"""Maximum of `sweep.runs` for TPE: jobs decide one at a time, and a suggestion takes longer with each setting."""
MAX_SEARCH_RUNS: Final = 10_000
"""Maximum number of runs for TPE, with seeds and grid: each new setting rewrites the list of runs."""
MAX_TUNING_RUNS: Final = 20_000
"""Maximum number of runs of a sweep with `tune`, in both stages: each job that ends a trial rewrites their list."""
FIRST_TRIAL_SEED: Final = 1_000_000
"""Above any number in `sweep.seeds`, so that the winners get the same seeds as the variants without `tune`."""


@section
class Tuning:
    """How the values under a variant's `tune` are tried.

    A tuned variant has a *search* at each point of the sweep's and its own `grid`, `zip` and `random`. A *trial* is one
    combination of the tuned values in a search. When its trials have ended, the best one trains with `sweep.seeds`.
    [Climbs](#climbs) and [edits of the file](#edits-of-a-study) have their own sections.

    - Trials are compared by `monitor`, or else by `valid_accuracy` (`valid_loss` for a regression). A script without a
      monitor is judged by a logged validation score whose name implies a direction, a maximized one first.
    - A run counts with its selected model, and a trial with the mean over its seeds. Ties go to the lower `valid_loss`,
      unless the loss is tuned, and then to the earlier trial.
    - A trial with a run that diverged or has no score cannot win. One with a cancelled run is left out, until that
      trains after all. One with a failed run holds up its search until that is retried or cancelled.
    - A key without a range *climbs*: `tune: [KEY]`, or `tune: {KEY: {start: 0.01, factor: 2, min: 0.001, max: 1}}`
      with any of the four. It starts at `start`, or else at the winner of the variant that it extends, the variant's
      own value, or the method's default. A round tries values around the best trial, in steps of `factor`.
      Each combination of the variant's lists and draws has its own climb, of at most 5 trials and 25 for each key.
    - A winner is *at the edge* if it is the outermost value that was tried, or a draw in the outer tenth of its range,
      unless the range ends at 0 or where the valid values end.
    - There is no daemon. The job that ends the last trial of a round submits the next round, or the winner's runs.
      Where compute nodes may not submit, those wait for a free job or for `retry`.
    - A sweep with `tune` has at most 20,000 runs. It does not combine with `halving` or `sampler: tpe`, even in one
      folder: under a decaying schedule, early scores rank settings wrongly. A tuned key cannot also vary for the whole
      sweep, and only `seeds` may vary the seed. A script needs `{seed}` and `sweep.seeds`, and cannot start from the
      models of another variant.
    """

    trials: Annotated[Count, Field(le=MAX_TUNING_RUNS)] = 8
    """Number of draws from a variant's distributions, or fewer if they have fewer values. Each draw is combined with
    all values of its lists. A larger number later adds the next draws."""
    seeds: Annotated[Count, Field(le=MAX_TUNING_RUNS)] = 1
    """Number of seeds for each trial. They start at 1,000,000."""
    proxy: dict[Text, Any] = Field(default_factory=dict)
    """Keys that only the trials get, such as a shorter `steps`, a narrower model or a part of the data. They are
    nested or dotted, and replace the values of variants and grids. Searches that then have equal trials share them,
    so give it a length if the lengths vary. Leave the model's size alone if trials start from another variant's model.
    `submit` checks the trials like the final runs. It refuses a proxy that sets a tuned key, has one rank while a key
    of `exchange` is tuned, has fewer steps than `schedule.warmup_steps` or `decay_steps`, or ends before the first
    milestone of a step schedule whose `factor` or `milestones` are tuned. It warns of one that changes the total batch,
    leaves an exchange a single rank, or is all warm-up. A sweep that has begun with such ranks or steps only gets a
    warning. Of a script's proxy, only the keys are checked."""
    keep_models: bool = True
    """Whether finished trials keep their checkpoints. false: they keep only their records and logs. The winner's runs
    always keep theirs, and so does a trial whose model the sweep still needs. Of a script, only the checkpoints of
    `structlearn.job()` are removed. Changing it trains nothing, and also applies to the trials that have ended."""

    @property
    def trial_seeds(self) -> range:
        """The seeds of each trial."""
        return range(FIRST_TRIAL_SEED, FIRST_TRIAL_SEED + self.seeds)


@section
class Sweep:
    """Settings that vary. Keys are dotted, as on the command line: optimizer.lr, resources.ranks, pruning.name.

    A sweep has at most 100,000 runs, whose keys and values have at most 200 million characters together. A *setting* is
    a set of runs that differ only in their seeds.

    **Variants.** A variant's keys, nested or dotted, act like overrides on the command line: they are merged into the
    file's sections, another `name` starts its section afresh, and null sets a key to null. They may set `resources`.
    A key that `grid`, `zip`, `random` or `seeds` varies is refused. Two variants with equal values share a run.
    Names are no part of a run's identity: submitting with other names, or in another order, only relabels the runs.
    Earlier runs that the file no longer lists follow a variant that is renamed, or swaps its name. If it is divided or
    merged, or its old name stays for other values, they keep their old name.
    The runs of a variant that was removed keep their row. If it was edited, its earlier runs leave the tables of a
    sweep that has used `tune` or `model.weights: {variant: NAME}`. In any other sweep they stay, and reports show the
    keys in which they differ.

    A variant may have its own `grid`, `zip` and `random`, the last with its own `runs`, and tables show all their
    settings. Its `tune` has the keys whose values validation chooses, each alone or with a list or a distribution;
    see `tuning`.
    These four replace the variant's fixed values. In a script's sweep, such a word is an ordinary key if the command
    has a placeholder for it. A variant's `zip` that has a key of `sweep.zip` goes row by row with that: it replaces the
    lists that both have, and adds its others.

    `extends: NAME` gives a variant the fixed values, `grid`, `zip` and `random` of another one, and at each point the
    values of that one's winner. Its own keys then act like overrides. `model.weights: {variant: NAME}` starts each run
    from the selected model of that variant's run with the same point and seed. A trial starts from the model of one of
    those seeds, and keeps that run's split of the data. Such variants wait for the others, and follow a new winner.

    **Climbs.** A climb waits for whole rounds, so its result does not depend on the order in which trials end. It
    finds a local optimum. All combinations of a variant's lists and draws have the same start, so give optimizers with
    very different rates a variant each. A number in a key selects an item of a list, as in `optimizer.groups.0.lr`,
    and null takes a key out of `tune`.

    - The start decides which values a key takes, and `submit` says what it has assumed. An integer climbs in whole
      numbers, so write `1.0` for a script's real number. A custom class's default is that in its signature. A key that
      is 0 or has no known value needs a `start`.
    - A momentum or a beta below 1, and any key that starts from 0.9 to below 1, stays below 1. Above 0.5, `factor` then
      applies to its distance from 1. `max: 1` does the same for any start above 0.5. A learning rate, a weight decay
      and a key with a `max` above 1 never climb in this way.
    - A value that the climb has chosen becomes a bound if its trial fails twice, and another trial has finished. The
      failure must be an exception, such as a failed allocation, or a script's exit code from 1 to 125. Lost nodes, time
      limits and a full disk do not count. Neither does a signal, unless a launcher such as torchrun turns it into an
      exit code. Outside scripts, a device's fault, an `OSError` and an `ImportError` do not count either. A fault that
      begins during the climb can pass for a bound; `retry --failed` tries those values again.
    - A climb that a release before 0.7.0 has ended keeps its trials and its winner. If it had not ended, if its
      trials' results change, or if `sweep/tuning.json` is lost, it climbs again from its start and reuses the trials
      that it reaches.

    **Edits of a study.** In a sweep with `tune`, each variant of a submitted file gets the rows that a new `run_dir`
    would give. A run is reused if the settings that change its weights are the same. `submit` cancels the trials that
    have left their search, and the unfinished runs that the file replaces. Unlike a new `run_dir`, the study keeps the
    [defaults](../defaults.md) that it began with, also those of `test_seed` and `evaluation.samples`.

    - If you change a fixed key such as `epochs`, the variant is tuned again, unless a proxy replaces that key.
    - Only the trials within the last submitted range compete. A distribution with other bounds gets new draws.
    - A deleted variant keeps its row if that is complete.
    - After a change of `answer` or `monitor`, finished runs and winners follow. After one of `metrics`, runs keep
      theirs, and `submit` prints the `evaluate` command for the new ones. A run that lacks the metric of `monitor`
      trains again.
    - While a winner or a model is about to change, the variants that build on it only finish the runs that they have.
    - `--only` selects a search with all its trials, and any new or changed runs that it builds on.
    - Two files can share a `run_dir` if they have no variant in common.

    **Random search.** `log_uniform` and `log_integer` draw each order of magnitude equally often. Integer bounds are
    included, and all bounds lie within ±10^15. Numbers are rounded to four digits, or more in a narrow interval. The
    sequence depends only on the keys, their distributions and `sweep.seed`. Distributions may stand inside lists and
    choices, and a chosen section replaces the file's whole section:

    ```yaml
    random:
      model.widths: [{log_integer: [16, 512]}, {integer: [16, 64]}]
      optimizer:
        choice:
          - {name: sgd, lr: {log_uniform: [0.01, 1]}}
          - {name: adam, lr: {log_uniform: [0.0001, 0.01]}}
    ```

    A last width that equals the number of classes is the output layer, so keep its interval above that number.

    **TPE** (Bergstra et al. 2011) needs Optuna wherever jobs run, and takes up to 1,000 settings and 10,000 runs.
    Settings are random until ten have a score. The objective is the metric of `halving`, else `monitor`, else
    `valid_accuracy` (`valid_loss` for a regression or a script). A run counts with its selected model, a script with
    the value that `monitor.answer` names, and a setting with the mean over its seeds, variants and grid.

    - A setting that is still training counts as poor, so that concurrent settings differ. One that halving has paused
      is a pruned trial.
    - A setting with a run that diverged, failed or has no score ranks last. A cancelled run is left out. Both count
      toward `runs`.
    - An invalid, excluded or repeated suggestion is skipped. After ten in a row, the next setting is random. If no
      valid setting is left, the search ends early.
    - Resubmitting with more `runs` continues from all results, also those of a random search with the same space and
      `sweep.seed`. With other bounds it keeps the settings inside the new space; adding or removing a key keeps none.
      Any other change trains the settings drawn so far in their new form. `sampler: random` suspends the search.
    - With `resources.parallel: 1` or `--cluster debug` the search is reproducible for one version of Optuna, even if it
      is interrupted. Otherwise it depends on the order in which runs end.
    - There is no daemon. A job that ends a run draws the next setting from `sweep/search.json`, so jobs keep their
      cores until the search ends. Where compute nodes may not submit, a run that needs other resources waits for a free
      job or for `retry`.
    """

    variants: dict[Any, dict[Text, Any] | None] = Field(default_factory=dict)
    """Named settings, as {NAME: {KEY: VALUE, ...}}; {} is the file itself. Each is combined with all that follows."""
    grid: _Values = Field(default_factory=dict)
    """Keys with lists of values: every combination is a run. null: the file's own value."""
    zip: _Values = Field(default_factory=dict)
    """Keys with equally long lists: the first values go together, then the second, ... null: the file's own value."""
    random: dict[Text, Any] = Field(default_factory=dict)
    """Keys with a distribution: {log_uniform: [a, b]}, {uniform: [a, b]}, {integer: [a, b]}, {log_integer: [a, b]} or
    {choice: [a, b, ...]}, also within a list or a section. Each drawn setting is combined with grid, zip and seeds."""
    runs: Annotated[Count, Field(le=MAX_RUNS)] | None = None
    """Number of different settings that are drawn from `random`. A larger number later adds the next ones."""
    seed: Natural | None = None
    """Seed of the draws from `random` and `tune`, not of the training; null: 0."""
    sampler: Literal["random", "tpe"] = "random"
    """How settings are drawn from `random`. random: all at once; tpe: by Optuna's tree-structured Parzen estimator as
    runs end, near those that have done well.
    """
    concurrent: Count | None = None
    """For `sampler: tpe`, the number of settings that train at the same time after the first ten. Fewer learn more from
    each other, and take longer. null: a tenth of `runs`."""
    seeds: Count | list[Natural] | None = None
    """Seeds for every combination: a number N for the seeds 0 to N - 1, or a list of seeds; null: the file's `seed`."""
    test_seed: Natural | None = None
    """The `data.test_seed` of all runs whose data have that key and do not give it, so that they share one test split;
    null: each seed draws its own. The default is 0 with `tune`, and with `halving` or `sampler: tpe` over several
    seeds, where a choice would otherwise rest on the test samples of other seeds. A folder keeps that default when the
    file is edited. If an edit brings it, the finished runs on such data train again; give null to keep them if your
    data have a fixed test split. A sweep that began with 0.7.0 or before has no such default."""
    exclude: list[dict[Text, Any]] = Field(default_factory=list)
    """Rules that exclude combinations: a combination is skipped if it matches all values of one rule. The key
    `variant` names a variant. A key may also lie inside a section that varies, as `data.name` does, or be one that
    variants set."""
    halving: Halving | None = None
    """Asynchronous successive halving (Li et al. 2020), which stops poor runs early; null: all train to their end."""
    tuning: Tuning | None = None
    """The trials of the variants with `tune`; null: the defaults."""
    share_beginnings: Flag = True
    """Let runs that differ only in their length [train their common beginning once](../formats.md#shared-beginnings).
    That saves compute, but they then train one after the other. It is no part of a run's identity."""
    fallback_resources: FallbackResources | None = None
    """Cores, memory and time limit for a cluster whose site preset does not decide them; null: the defaults of
    `resources`."""
    published: PathText | None = None
    """A [CSV file with published scores](../formats.md#published-values), which tables show beside the sweep's own.
    Like other paths, it is relative to the working directory."""

    @property
    def seed_values(self) -> list[int | None]:
        """The seeds of every setting; None stands for the file's."""
        return list(range(self.seeds) if isinstance(self.seeds, int) else [None] if self.seeds is None else self.seeds)


def _random_search_problems(sweep: Sweep, searches: Mapping[str, VariantSearch]) -> Iterator[str]:
    """Yield the conflicts between a random search and the other keys of the `sweep` section."""
    if sweep.random and sweep.runs is None:
        yield "sweep.runs: missing; give the number of settings to draw from sweep.random"
    used_by_variants = {
        "runs": any(search.random for search in searches.values()),
        "seed": any(search.random or search.tuned_distributions for search in searches.values()),
    }
    for key, is_used in used_by_variants.items():
        if getattr(sweep, key) is not None and not (sweep.random or is_used):
            yield f"sweep.{key}: it is for sweep.random, which is empty; to repeat each run, give sweep.seeds"
    if sweep.sampler != "random" and not sweep.random:
        yield "sweep.sampler: it is for sweep.random, which is empty; give that the distributions to draw from"
    if sweep.concurrent is not None and sweep.sampler != "tpe":
        yield "sweep.concurrent: it is for sweep.sampler: tpe; to limit the jobs of any sweep, give resources.parallel"
    for key in sweep.random:
        if key in sweep.grid or key in sweep.zip:
            yield f"sweep: {key} is both in random and in {'grid' if key in sweep.grid else 'zip'}; remove one of them"


def _tuning_problems(sweep: Sweep, searches: Mapping[str, VariantSearch], values: Mapping[str, Any]) -> Iterator[str]:
    """Yield the conflicts between the variants' `tune` and the other keys of the `sweep` section."""
    if not any(search.tune for search in searches.values()):
        if sweep.tuning:
            yield "sweep.tuning: no variant has tune; add one, as in SGD: {tune: [optimizer.lr]}"
        if any(search.has_cells for search in searches.values()):
            yield from _waiting_problems(sweep, searches)
        return
    yield from _proxy_problems(sweep, searches, is_script="command" in values)
    if sweep.halving:
        yield "sweep.halving: it does not combine with tune, whose trials all train to their end; remove one of them"
    if sweep.sampler != "random":
        yield "sweep.sampler: tpe does not combine with tune, which chooses its trials itself; remove one of them"
    own_keys = [key for search in searches.values() if search.tune for key in search.varied_keys]
    sets_seed = any("seed" in (sweep.variants[name] or {}) for name, search in searches.items() if search.tune)
    if sets_seed or "seed" in [*sweep.grid, *sweep.zip, *sweep.random, *own_keys]:
        yield "sweep: with tune, only sweep.seeds and sweep.tuning.seeds can vary the seed; remove the key seed"
    if sweep.seeds is None and "command" in values and "seed" not in values:
        yield "sweep.seeds: missing; give the number of seeds for each winner, which the script gets as {seed}"
    seeds = [values.get("seed")] if sweep.seeds is None else sweep.seed_values
    reserved = (sweep.tuning or Tuning()).trial_seeds
    if not seeds or any(seed in reserved for seed in seeds):
        yield f"sweep.seeds: winners need fresh seeds, and those of the trials start at {reserved[0]}; give lower ones"


def _waiting_problems(sweep: Sweep, searches: Mapping[str, VariantSearch]) -> Iterator[str]:
    """Yield the conflicts between the variants that start from another's model, and the other keys."""
    if sweep.halving or sweep.sampler != "random":
        yield "sweep: a variant that starts from another's model does not combine with halving or tpe; remove one"
    own_keys = [key for search in searches.values() for key in search.varied_keys]
    if "seed" in [*sweep.grid, *sweep.zip, *sweep.random, *own_keys]:
        yield "sweep: where a variant starts from another's model, only sweep.seeds can vary the seed"


def _proxy_problems(sweep: Sweep, searches: Mapping[str, VariantSearch], *, is_script: bool) -> Iterator[str]:
    """Yield a message for each key of the proxy that would undo what the trials are for."""
    if sweep.tuning is None:
        return
    for key in sweep.tuning.proxy:
        if key.partition(".")[0] in {"run_dir", "sweep", "seed", "monitor", "answer"} or key == "resources":
            yield f"sweep.tuning.proxy: {key} cannot differ between trials and winners; leave it out"
        for name, search in searches.items():
            for tuned in search.tune:
                one, other = (key, tuned) if is_script else (comparable_key(key), comparable_key(tuned))
                if f"{other}.".startswith(f"{one}.") or one.startswith(f"{other}."):
                    what = key if key == tuned else f"{key}, and so {tuned}"
                    yield f"sweep.tuning.proxy: it sets {what}, which {name} tunes; remove one of them"


def check_sweep(sweep: Sweep, searches: Mapping[str, VariantSearch], values: Mapping[str, Any]) -> None:
    """Raise ConfigError for mistakes in the section `sweep`."""
    problems = [*_random_search_problems(sweep, searches), *_tuning_problems(sweep, searches, values)]
    if sweep.test_seed is not None and "command" in values:
        problems.append("sweep.test_seed: a script splits its data itself; leave it out, and fix the split there")
    lengths = {key: len(column) for key, column in sweep.zip.items()}
    if len(set(lengths.values())) > 1:
        listing = ", ".join(f"{key} has {length}" for key, length in lengths.items())
        problems.append(f"sweep.zip: its lists must have equal lengths, but {listing}")
    twice = [key for key in sweep.grid if key in sweep.zip]
    problems += [f"sweep: {key} is both in grid and in zip; remove one of them" for key in twice]
    varied = [*sweep.grid, *sweep.zip, *sweep.random]
    for key in varied:
        where = "random" if key in sweep.random else "grid or zip"
        if key in {"run_dir", "sweep", "resources"} or key.startswith("sweep."):
            problems.append(f"sweep: {key} cannot vary over the runs of a sweep; leave it out of {where}")
        if key == "seed" and sweep.seeds is not None:
            problems.append(f"sweep: seed is in {where}, and sweep.seeds is set; remove one of them")
    if sweep.variants:
        varied += [VARIANT_KEY, *(key for search in searches.values() for key in search.varied_keys)]
    for rule in sweep.exclude:
        unknown = [key for key in rule if key not in varied and not (key == "seed" and sweep.seeds is not None)]
        problems += [f"sweep.exclude: {key} does not vary in this sweep; name keys of grid or zip" for key in unknown]
        if not rule:
            problems.append("sweep.exclude: an empty rule excludes every run; give it keys, or leave it out")
    if problems:
        raise ConfigError(problems)


def check_size(sweep: Sweep, searches: Mapping[str, VariantSearch], values: Mapping[str, Any]) -> None:
    """Raise ConfigError if a sweep is too large. This only counts, so it comes before anything is drawn or expanded."""
    settings = (sweep.runs or 1) if sweep.random else 1
    seeds = len(sweep.seeds) if isinstance(sweep.seeds, list) else sweep.seeds or 1
    rows = max(map(len, sweep.zip.values()), default=1)
    tuning = sweep.tuning or Tuning()
    runs = seeds * ((len(sweep.variants) or 1) - len(searches))
    for search in searches.values():
        runs += search.count_points() * (seeds + search.count_trials() * tuning.seeds)
    runs *= settings * rows * prod(map(len, sweep.grid.values()))
    limit = MAX_TUNING_RUNS if any(search.has_cells for search in searches.values()) else MAX_RUNS
    if runs > limit:
        count = f"{runs:,}" if runs <= 10**18 else "more than 10^18"  # Python refuses to print thousands of digits
        raise ConfigError(
            f"sweep: it has {count} combinations, and {limit:,} are allowed; split it into several sweeps"
        )
    if sweep.sampler == "tpe" and settings > MAX_SETTINGS:
        raise ConfigError(
            f"sweep.runs: got {settings:,}, and tpe allows {MAX_SETTINGS:,}; ask for fewer, or use random"
        )
    if sweep.halving and sweep.sampler != "tpe" and not sweep.exclude:  # only the expansion knows what is excluded
        check_trial_count(runs)
    per_run = len(repr(values)) + longest_draw(sweep.random)
    per_run += max((search.count_characters() for search in searches.values()), default=0)
    for column in (*sweep.grid.values(), *sweep.zip.values(), list(sweep.variants.values())):
        per_run += len(repr(column)) // (len(column) or 1)
    if runs * per_run > MAX_CHARACTERS:
        raise ConfigError(
            f"sweep: it has {runs:,} combinations of about {per_run:,} characters each, and {MAX_CHARACTERS:,} "
            f"characters are allowed in all; put long texts into files, or split it into several sweeps"
        )
