"""The runs of a sweep that structlearn trains itself, from a configuration."""

import difflib
import json
import os
from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import asdict, dataclass, field, fields, replace
from functools import cache, cached_property, partial
from pathlib import Path
from typing import Any, Self, cast

from structlearn.arguments.selected_epoch import Rule
from structlearn.hpc.code_copy.names import names_in_values
from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.checks.exchange_warnings import compression_warnings, single_rank_warnings
from structlearn.hpc.config.checks.training_checks import auto_strength_keys
from structlearn.hpc.config.checks.worker_checks import check_workers_fit
from structlearn.hpc.config.error_messages import SWEEP_SECTIONS
from structlearn.hpc.config.frozen_config import check_run_folder, freeze_config, load_frozen_config
from structlearn.hpc.config.identity import run_identity
from structlearn.hpc.config.loading import load_raw_values, resolve_config, validate_config
from structlearn.hpc.config.moved_inputs import describe_moves, find_original_path, follow_moved_inputs
from structlearn.hpc.config.overrides import items_last, set_dotted_key
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.run_length import tokens_per_step, with_known_steps
from structlearn.hpc.config.sections.lr_schedule import PlateauSchedule
from structlearn.hpc.config.sections.metrics import STANDARD_SCORES, MetricConfig
from structlearn.hpc.config.sections.pruning import has_phases
from structlearn.hpc.config.shared_beginning import (
    evaluation_interval,
    find_length_dependence,
    given_length,
    identity_without_length,
)
from structlearn.hpc.config.source_checksums import custom_source_checksums
from structlearn.hpc.config.user_input import normalize_input
from structlearn.hpc.run_folder import has_finished, has_results
from structlearn.hpc.runtime.errors import ConfigError, collect_problems
from structlearn.jobs.sweep.file.data_roots import are_copies
from structlearn.jobs.sweep.file.defaults import (
    changed_optimizer_warnings,
    keep_begun_defaults,
    mixed_optimizer_warnings,
)
from structlearn.jobs.sweep.file.halving_rule import Halving, losses_differ
from structlearn.jobs.sweep.file.key_spelling import normalize_section_names, resolve_aliases
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.file.run_kind import (
    DEFAULT_MONITOR,
    EXPLICIT_NULL,
    Training,
    Variant,
    all_dotted_values,
    hash_run,
    typed_key,
)
from structlearn.jobs.sweep.file.stopping_rules import stopping_rule_warnings


@dataclass(frozen=True)
class SweepRun:
    """A training of a sweep. It implements :class:`~structlearn.jobs.sweep.file.run_kind.Run`.

    Attributes:
        id: twelve hexadecimal digits. Those of a new run hash its identity and its number of ranks.
        label: the run's values of the keys that vary.
        config: the configuration as the file has it, with the run's own run_dir.
        resources: the run's resources.
        values: the user's values, from which the configuration was resolved.
        variant: its variant, if the sweep has any.
        shown: the values that its label shows.
        known_training: its `training`, if that need not be derived from the configuration.
    """

    id: str
    label: str
    config: Config
    resources: Resources
    values: Mapping[str, Any] = field(default_factory=dict, compare=False, repr=False)
    variant: Variant | None = None
    shown: Mapping[str, Any] = field(default_factory=dict, compare=False, repr=False)
    known_training: Training | None = field(default=None, compare=False, repr=False)
    launcher = ""

    @property
    def training(self) -> Training:
        """The run's training key, rule and metrics."""
        return self.known_training or describe_training(self.config, self.identity(), self.resources.ranks)

    @cached_property
    def recording_config(self) -> Config:
        """The run's configuration, with the metrics that it records."""
        if self.training.recorded == self.training.metrics:
            return self.config
        return replace(self.config, metrics=parse_metrics(self.training.recorded))

    @property
    def epochs(self) -> int:
        """The planned number of epochs; 0 if only the built model tells it."""
        config = self.config_with_steps
        return 0 if config.tokens and config.steps is None else config.epochs

    @property
    def config_with_steps(self) -> Config:
        """The configuration with the steps that its `tokens` take, where these are known."""
        return with_known_steps(self.config, self.resources.ranks)

    @property
    def survives_lost_ranks(self) -> bool:
        """Whether it has several ranks and `fault_tolerance: shrink`."""
        return self.resources.ranks > 1 and self.config.compute.fault_tolerance == "shrink"

    @property
    def logger_names(self) -> list[str]:
        """The names of its loggers."""
        return [logger.name for logger in self.config.loggers]

    def identity(self) -> dict[str, Any]:
        """Return the identity of its configuration."""
        return run_identity(self.config)

    def dotted_values(self) -> dict[str, Any]:
        """Return the values of its configuration. The user's add other spellings, of keys and of names."""
        typed, resolved = all_dotted_values(self.values), all_dotted_values(asdict(self.config))
        names = {key: value for key, value in typed.items() if isinstance(value, str) and key.endswith(".name")}
        return typed | {key: value for key, value in resolved.items() if value is not None or key not in typed} | names

    def code_names(self) -> tuple[str, ...]:
        """Return the modules and files that its configuration names."""
        return names_in_values(self.config)

    def with_resources(self, resources: Resources) -> Self:
        """Return a copy with other resources."""
        return replace(self, resources=resources)

    def in_folder(self, identifier: str, training: Training) -> Self:
        """Return a copy with that folder, and with the training's answer and recorded metrics."""
        if (identifier, training) == (self.id, self.training):
            return self
        run_dir = str(Path(self.config.run_dir).with_name(identifier))
        config = replace(self.config, run_dir=run_dir, answer=cast("Any", training.rule.answer))
        return replace(self, id=identifier, config=config, known_training=training)

    def describe(self) -> str:
        """Return nothing: all trainings start with the same command."""
        return ""

    def _config_to_freeze(self) -> Config:
        """Return the configuration with which it trains in its folder. Raises ConfigError if that is damaged."""
        run_dir = Path(self.config.run_dir)
        config = keep_begun_defaults(self.config, self.values, run_dir)
        begun = load_frozen_config(run_dir)
        if begun is None:
            return config
        # Another monitor would stop these runs or reset their patience. The file's rule selects at their end.
        keeps_monitor = has_finished(run_dir) or (self.training.steering and has_results(run_dir))
        metrics = self.recording_config.metrics
        return replace(config, metrics=metrics, monitor=begun.monitor if keeps_monitor else config.monitor)

    def check(self, *, starts_over: bool) -> None:
        """Raise ConfigError unless it can resume in its folder, or start over."""
        config = _without_folder(self.config) if starts_over else self._config_to_freeze()
        check_config(config, None, self.resources.ranks, self.resources.python is None)

    def freeze(self) -> None:
        """Write its configuration into its folder."""
        freeze_config(self._config_to_freeze())


def merge_values(values: Mapping[str, Any], chosen: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of a file's values with the dotted keys that a run sets. None keeps the file's value."""
    merged = deepcopy(dict(values))
    for key, value in items_last(chosen).items():
        if value is not None:
            set_dotted_key(merged, key, None if value is EXPLICIT_NULL else value)
    return merged


def _check_memory(config: Config, resources: Resources) -> None:
    if resources.mem_mb and getattr(config.data, "workers", None) and not has_finished(Path(config.run_dir)):
        check_workers_fit(config.data, max(1, resources.ranks // resources.nodes), resources.mem_mb * 2**20)


def _without_folder(config: Config) -> Config:
    """Return a configuration for a folder of its sweep that no run has."""
    return replace(config, run_dir=str(Path(config.run_dir).with_name("0" * 12)))


def describe_training(config: Config, identity: Mapping[str, Any], ranks: int) -> Training:
    """Return the training of a configuration with this identity."""
    of_weights = {key: value for key, value in identity.items() if key.partition(".")[0] not in {"metrics", "monitor"}}
    rule = Rule(config.answer, DEFAULT_MONITOR)
    if config.monitor:
        rule = Rule(config.answer, config.monitor.name, config.monitor.mode or "")
    metrics = list(map(write_metric, config.metrics))
    training = Training(hash_run(of_weights, ranks), rule, _find_steering(config), metrics, recorded=metrics)
    if any(find_length_dependence(config)):
        return training
    shared = identity_without_length(config, identity)
    if config.answer == "best" and config.length_key != "epochs":  # it would select among another run's evaluations
        shared["interval"] = evaluation_interval(config, ranks)
    return training._replace(beginning=hash_run(shared, ranks), length=given_length(config)[1])


def _find_steering(config: Config) -> dict[str, str]:
    """Return each part of a training that follows the monitor, with the score that it follows.

    These are all that get `Score.watched_loss` or act on `Score.merit` in the engine. Pruning to a size, a ticket's
    levels and the recovery from divergence continue from the training's own weights, and no custom code is given the
    monitor.
    """
    watched = "valid_loss"
    merit = "valid_loss" if config.data.facts.task == "regression" else "valid_accuracy"
    if monitor := config.monitor:
        has_direction = monitor.mode and monitor.score not in STANDARD_SCORES
        watched = merit = f"{monitor.mode} {monitor.name}" if has_direction else monitor.name
    steering = {f"the automatic strength of {key}": merit for key in auto_strength_keys(config)}
    if config.early_stopping is not None:
        steering["early_stopping"] = watched
    if isinstance(config.schedule, PlateauSchedule):
        steering["schedule.name: plateau"] = watched
    if has_phases(config.pruning):
        steering[f"pruning.name: {config.pruning.name}"] = merit
    return steering


def write_metric(metric: MetricConfig) -> str | dict[str, Any]:
    """Return a metric as a user would write it, in the types of JSON."""
    defaults = asdict(type(metric)(name=metric.name))  # type: ignore[arg-type]
    given = {key: value for key, value in asdict(metric).items() if value != defaults[key]}
    return {"name": metric.name, **json.loads(json.dumps(given))} if given else metric.name


def parse_metrics(written: Sequence[Any]) -> tuple[MetricConfig, ...]:
    """Undo `write_metric`. Raises ConfigError."""
    return validate_config(normalize_input({"metrics": list(written)})).metrics


@dataclass
class _Setting:
    """What the runs that differ only in their seeds have in common.

    Attributes:
        config: the configuration of the first of them, with the sweep's folder as its run_dir.
        identity: its identity.
        passed: for which (ranks, whether they use this Python, whether with inputs) it has passed the checks.
    """

    config: Config
    identity: dict[str, Any]
    passed: set[tuple[int, bool, bool]] = field(default_factory=set)

    def check(self, config: Config, resources: Resources, *, inputs: bool) -> None:
        """Check one of the runs. Raises ConfigError.

        No check reads the seed, so one run stands for the others. The plan checks a run together with its folder only
        if it has to resume.
        """
        _check_memory(config, resources)
        case = resources.ranks, resources.python is None, inputs
        try:
            if case not in self.passed:
                check_config(_without_folder(config), None, *case)
                self.passed.add(case)
        except ConfigError:
            check_config(config, None, *case)  # a checkpoint in its own folder may make an input needless
        if os.path.isfile(config.run_dir):  # noqa: PTH113 - it accepts a name that is too long
            check_run_folder(config)


class TrainingKind:
    """Makes trainings of a sweep file. It implements :class:`~structlearn.jobs.sweep.file.run_kind.RunKind`.

    Args:
        defer_inputs: do not look for modules, weights and data before :meth:`check_inputs`.
    """

    def __init__(self, *, defer_inputs: bool = False) -> None:
        self._defer_inputs = defer_inputs
        self._are_copies: dict[tuple[str | None, str | None], bool] = {}
        """For each two values of `data.root` whose runs coincide, whether their files are equal."""
        self._find_original = cache(_find_original_in_sweep)
        self._settings: dict[Hashable, _Setting] = {}
        """The settings of the runs that have been built so far."""

    def load_values(self, path: Path, overrides: Sequence[str]) -> tuple[Path | None, dict[str, Any]]:
        """Return the values as typed, so that `optimizer.name: [adam]` undoes all that the file's `adamw` implies."""
        typed = normalize_section_names(load_raw_values(path, overrides))
        values = normalize_input(typed)
        for key in values.keys() - {each.name for each in fields(Config)} - {*SWEEP_SECTIONS}:
            if near := difflib.get_close_matches(key, [*SWEEP_SECTIONS, "command"], n=1):
                raise ConfigError(f"{key}: unknown key; did you mean {near[0]}?")
        return Path(str(values["run_dir"])) if "run_dir" in values else None, typed

    def spell_keys(
        self, parts: Sequence[Mapping[str, Any]], rules: Sequence[Mapping[str, Any]], values: Mapping[str, Any]
    ) -> list[dict[str, Any]]:
        """Return the parts and the rules with the released spelling of their keys and values."""
        named = [normalize_section_names(each) for each in (*parts, *rules)]
        everything = [normalize_input(values), *named[: len(parts)]]
        return [resolve_aliases(each, everything) for each in named]

    def build_run(
        self,
        values: Mapping[str, Any],
        chosen: Mapping[str, Any],
        label: str,
        resources: Resources,
        defaults: int,
    ) -> SweepRun:
        """Resolve a run's configuration, and check it as far as this machine can. Its other seeds reuse that work."""
        run_values = merge_values(values, chosen)
        setting, seed = self._find_setting(run_values, defaults)
        identity = setting.identity | {"seed": seed}
        identifier = hash_run(identity, resources.ranks)
        config = replace(setting.config, seed=seed, run_dir=str(Path(setting.config.run_dir) / identifier))
        setting.check(config, resources, inputs=not self._defer_inputs)
        training = describe_training(config, identity, resources.ranks)
        return SweepRun(identifier, label, config, resources, run_values, known_training=training)

    def check_inputs(self, runs: Sequence[SweepRun]) -> None:
        """Check the inputs of these runs, and from now on those of each run that is built. Raises ConfigError."""
        self._defer_inputs = False
        problems: list[str] = []
        for run in runs:
            setting, _ = self._find_setting(run.values, run.config.defaults_version)
            problems += collect_problems(partial(setting.check, run.config, run.resources, inputs=True))
        if problems:
            raise ConfigError(list(dict.fromkeys(problems)))

    def _find_setting(self, values: Mapping[str, Any], defaults: int) -> tuple[_Setting, int]:
        """Return (the setting, the seed) of a run with these values. Raises ConfigError."""
        seed = values.get("seed")
        if type(seed) is not int or seed < 0:  # validation supplies it, converts it or refuses it
            setting = self._resolve(values, defaults)
            return setting, setting.config.seed
        key = defaults, typed_key({**values, "seed": None})
        if key not in self._settings:
            self._settings[key] = self._resolve(values, defaults)
        return self._settings[key], seed

    def _resolve(self, values: Mapping[str, Any], defaults: int) -> _Setting:
        config = resolve_config(values, defaults)
        config = follow_moved_inputs(config, partial(self._find_original, Path(config.run_dir)))
        return _Setting(config, run_identity(config))

    def check_duplicate(self, run: SweepRun, earlier: SweepRun) -> None:
        """Raise ConfigError if the runs read different data although their identities, which lack the folder, agree."""
        for key in run.config.data.facts.user_files:
            path, earlier_path = (getattr(each.config.data, key) for each in (run, earlier))
            if key != "root" and path != earlier_path:
                raise ConfigError(
                    f"data.{key}: {earlier_path} and {path} end in the same name, by which runs are told apart; "
                    f"rename one"
                )
        root, other = (getattr(each.config.data, "root", None) for each in (run, earlier))
        if root == other:
            return
        if (other, root) not in self._are_copies:
            self._are_copies[other, root] = are_copies(earlier.config.data, run.config.data)
        if not self._are_copies[other, root]:
            is_own = "root" in run.config.data.facts.user_files
            remedy = "raise data.root_folders" if is_own else "make a sweep with a run_dir of its own for each"
            raise ConfigError(
                f"data.root: {other} and {root} hold different files, but their runs would coincide, because a run's "
                f"id leaves out the data's folder; {remedy}"
            )

    def defaults_version(self, runs: Sequence[SweepRun], requested: int) -> int:
        """Return the set that all runs use: the file may name its own."""
        used = {run.config.defaults_version for run in runs}
        return used.pop() if len(used) == 1 else requested

    def apply_halving(self, rule: Halving, runs: Sequence[SweepRun]) -> tuple[Halving, Sequence[SweepRun]]:
        """Check the runs' configurations against the rule. The runs do not depend on it."""
        configs = [run.config_with_steps for run in runs]
        step_tokens: list[int] = []
        if all(config.tokens for config in configs):
            step_tokens = [tokens_per_step(run.config, run.resources.ranks) or 0 for run in runs]
        problems = list(rule.problems(configs, step_tokens))
        if rule.mode:
            problems.append("sweep.halving.mode: it is for scripts; leave it out, or give a custom metric its mode")
        if problems:
            raise ConfigError(problems)
        return rule.for_runs(configs), runs

    def loss_columns(self, runs: Sequence[SweepRun]) -> dict[str, str] | None:
        """Return the task's own loss for the runs with another one, if the loss varies."""
        if not losses_differ([run.config for run in runs]):
            return None
        return {run.id: "valid_task_loss" if run.config.loss else "valid_loss" for run in runs}

    def warnings(self, runs: Sequence[SweepRun]) -> list[str]:
        """Return the warnings that concern several runs, or exchanges. Each run warns about the rest itself."""
        warnings = [
            f"data.root: {copy} is taken for a copy of {root}, so the runs that differ only in this are made once; to "
            f"train on both, make a sweep with a run_dir of its own for each"
            for root, copy in self._are_copies
        ]
        warnings += mixed_optimizer_warnings((run.config, run.values) for run in runs)
        warnings += stopping_rule_warnings([(run.variant.name, run.config_with_steps) for run in runs if run.variant])
        for run in runs:
            warnings += describe_moves(run.config)
            warnings += single_rank_warnings(run.config, run.resources.ranks)
            warnings += compression_warnings(run.config, run.values)
            warnings += changed_optimizer_warnings(run.config, run.values)
        return list(dict.fromkeys(warnings))

    def source_checksums(self, runs: Sequence[SweepRun]) -> dict[str, str]:
        """Return the checksums of the custom modules."""
        return custom_source_checksums(run.config for run in runs)


def _find_original_in_sweep(folder: Path, path: str) -> str:
    return find_original_path(path, _frozen_runs(folder))


def _frozen_runs(folder: Path) -> Iterator[tuple[Path, Config]]:
    with suppress(OSError):  # a name that no file system accepts: submitting reports it
        for run_dir in sorted(folder.glob("[0-9a-f]" * 12)):
            with suppress(ConfigError):  # a damaged folder must not hold up the others
                if (config := load_frozen_config(run_dir)) is not None:
                    yield run_dir, config
