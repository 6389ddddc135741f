"""Spare finished runs a new training when their sweep file gains a metric.

Metrics are part of a run's identity, so the edited file names new runs, which record the metric at each epoch. Before
`submit` trains those, it gives the `evaluate` command that scores the finished models instead. That command notes its
metrics in ``sweep/evaluated.json``. From then on, `submit` reads the file with the metrics that its runs began with.

Runs are matched by their settings and not by their ids, because a file does not list the runs that its searches choose.
"""

import json
import re
import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Final, NamedTuple

from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.config.identity import hash_identity, run_identity
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.metrics import (
    DEFAULT_REGRESSION_METRICS,
    STANDARD_SCORES,
    MetricConfig,
    recorded_name,
)
from structlearn.hpc.config.user_input import normalize_input
from structlearn.hpc.config.yaml_io import parse_yaml
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.run_folder import CONFIG_FILE, has_finished
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.file.expansion import SweepSource, expand_sweep, parse_sweep
from structlearn.jobs.sweep.file.halving_rule import Halving
from structlearn.jobs.sweep.file.training_runs import SweepRun, TrainingKind
from structlearn.jobs.sweep.state.sweep_folder import PlannedRun, SweepFolder

Metrics = tuple[MetricConfig, ...]
EVALUATED_FILE: Final = "evaluated.json"
_METRICS_SECTION: Final = re.compile(r"^metrics:.*\n(?:[ -].*\n)*", re.MULTILINE)
_PER_RUN_LINES: Final = re.compile(r"^(?:seed|run_dir):.*\n(?: .*\n)*", re.MULTILINE)


class MetricReview(NamedTuple):
    """What `submit` does about changed metrics.

    Attributes:
        source: the file to submit.
        notice: what to tell the user; empty if no metric has changed.
        trains_again: whether finished runs are about to be repeated.
        abandoned: the runs that an earlier submission has begun for the new metrics, and that are not needed.
    """

    source: SweepSource
    notice: str = ""
    trains_again: bool = False
    abandoned: Sequence[str] = ()


@dataclass
class _Group:
    """The folder's runs of one setting with the same metrics: the ids of the finished ones, and of the wanted ones."""

    metrics: Metrics
    finished: set[str] = field(default_factory=set)
    wanted: set[str] = field(default_factory=set)
    monitors: set[str] = field(default_factory=set)


class _Change(NamedTuple):
    """A run of the file, with the folder's runs that have its metrics, and those that have got further with others."""

    run: SweepRun
    own: _Group
    earlier: _Group

    @property
    def is_behind(self) -> bool:
        """Whether fewer runs have finished with the file's metrics."""
        return len(self.own.finished) < len(self.earlier.finished)

    def selects_by_new_score(self, halving: Halving | None) -> bool:
        """Return whether the monitor or halving needs a score at each epoch that the earlier runs lack."""
        monitor = self.run.config.monitor
        needed = {monitor.name if monitor else None, halving.metric if halving else None} - {None}
        names = (*STANDARD_SCORES, *DEFAULT_REGRESSION_METRICS, *map(recorded_name, self.earlier.metrics))
        return not needed <= {*self.earlier.monitors, *(f"valid_{name}" for name in names)}

    @property
    def added(self) -> list[MetricConfig]:
        """The metrics to evaluate. One whose name the records use with other options gets an alias."""
        taken, added = set(map(recorded_name, self.earlier.metrics)), []
        for metric in self.own.metrics:
            if metric not in self.earlier.metrics:
                name = recorded_name(metric)
                added.append(replace(metric, alias=f"{name}_2") if name in taken else metric)
        return added


def note_evaluated(folder: SweepFolder, metrics: Metrics) -> None:
    """Note that the sweep's runs get these metrics from `evaluate`."""
    known = _read_evaluated(folder)
    listed = [*known, *(metric for metric in metrics if metric not in known)]
    with suppress(OSError):  # `submit` cannot use a folder that it cannot write either
        write_atomically(folder.metadata / EVALUATED_FILE, json.dumps(list(map(_as_typed, listed))) + "\n")


def _read_evaluated(folder: SweepFolder) -> Metrics:
    try:
        return _parse_metrics(json.loads((folder.metadata / EVALUATED_FILE).read_bytes()))
    except (OSError, ValueError, ConfigError):
        return ()


def review_metrics(source: SweepSource) -> MetricReview:
    """Compare a file's metrics with those of its folder's runs. Nothing is written."""
    if isinstance(source.kind, TrainingKind):
        with suppress(ConfigError):  # the submission reports what is wrong with the file or the folder
            return _review(source, SweepFolder(source.folder))
    return MetricReview(source)


def _review(source: SweepSource, folder: SweepFolder) -> MetricReview:
    listed, texts = folder.runs(), {}
    for run in listed:
        with suppress(OSError, ValueError):
            texts[run] = (folder.run_dir(run) / CONFIG_FILE).read_text(encoding="utf-8")
    if not texts or _has_one_list(source, list(texts.values())):
        return MetricReview(source)
    runs = _expand(source)
    groups = _group_runs(source, folder, [(listed[run], text) for run, text in texts.items()])
    changes = list(_find_changes(source, runs, groups))
    if not changes:
        return MetricReview(source)
    restored, evaluated = _restore_metrics(source, runs, changes, groups), _read_evaluated(folder)
    commands = "\n  ".join(dict.fromkeys(_command(folder, change.added) for change in changes if change.added))
    if restored and all(metric in evaluated for change in changes for metric in change.added):
        notice = (
            f"the runs keep the metrics that they began with, because the file's further ones were evaluated; only a "
            f"new run_dir records those at each epoch. After more runs have finished, repeat\n  {commands}"
        )
        return MetricReview(restored, notice, abandoned=sorted({run for each in changes for run in each.own.wanted}))
    finished = {
        run for change in changes if change.is_behind and not change.own.wanted for run in change.earlier.finished
    }
    if not finished:
        return MetricReview(source)
    remedy = "To keep those, stop or cancel this submission, and put `metrics` back as it was"
    if restored:
        remedy = f"To keep those, stop or cancel this submission, and submit the same file again after\n  {commands}"
    elif commands:
        remedy += f". This gives them the new scores:\n  {commands}"
    count = format_count(len(finished), "finished run")
    notice = f"this file differs from {count} only in its metrics, and trains new runs in their place. {remedy}"
    return MetricReview(source, notice, trains_again=True)


def _has_one_list(source: SweepSource, configs: Sequence[str]) -> bool:
    """Return whether the file and all runs have the same metrics. This spares most sweeps the parsing of each run."""
    sections = {"".join(_METRICS_SECTION.findall(text)) or "metrics: []" for text in configs}
    typed = [holder[key] for holder, key, _ in _metric_places(source.values | source.sections)] or [[]]
    typed += [parse_yaml(section, CONFIG_FILE)["metrics"] for section in sections]
    first, *others = map(_parse_metrics, typed)
    return all(metrics == first for metrics in others)


def _expand(source: SweepSource) -> list[SweepRun]:
    return [run for run in expand_sweep(source).runs if isinstance(run, SweepRun)]


def _setting(source: SweepSource, run: SweepRun | PlannedRun, config: Config) -> str:
    """Return a hash of a run's identity without metrics, monitor, seed, and the keys that searches choose."""
    chosen = ["metrics", "monitor", "seed"]
    search = source.searches.get(run.variant.name) if run.variant else None
    if search:
        chosen += [*search.tune, *search.inherited]
        if search.starts_from:
            chosen.append("model.weights")
    if source.file.sweep.sampler != "random":
        chosen += source.file.sweep.random
    # The identity has the keys of a custom class below `options`, and a list as one value.
    prefixes = tuple(re.split(r"(?<=\.)\d", f"{key}.".replace(".options.", "."))[0] for key in chosen)
    identity = run_identity(config)
    kept = {key: identity[key] for key in identity if not f"{key}.".replace(".options.", ".").startswith(prefixes)}
    return hash_identity(kept | {"ranks": run.resources.ranks})


def _group_runs(
    source: SweepSource, folder: SweepFolder, runs: Sequence[tuple[PlannedRun, str]]
) -> dict[str, list[_Group]]:
    """Return the groups of each setting, given the folder's runs with the texts of their configurations."""
    groups: dict[str, list[_Group]] = {}
    parsed: dict[object, _Group] = {}
    for run, text in runs:
        key = _PER_RUN_LINES.sub("", text), run.variant, run.resources.ranks
        if key not in parsed:
            config = None
            with suppress(ConfigError):  # a damaged folder must not hide the others
                config = load_frozen_config(folder.run_dir(run.id))
            if config is None:
                continue
            parsed[key] = _group_with(groups.setdefault(_setting(source, run, config), []), config.metrics)
            if config.monitor:
                parsed[key].monitors.add(config.monitor.name)
        if has_finished(folder.run_dir(run.id)):
            parsed[key].finished.add(run.id)
        if not run.obsolete:
            parsed[key].wanted.add(run.id)
    return groups


def _group_with(groups: list[_Group], metrics: Metrics) -> _Group:
    """Return the group with these metrics, which is added if there is none."""
    for group in groups:
        if group.metrics == metrics:
            return group
    groups.append(_Group(metrics))
    return groups[-1]


def _find_changes(source: SweepSource, runs: Sequence[SweepRun], groups: dict[str, list[_Group]]) -> Iterator[_Change]:
    by_setting: dict[str, list[SweepRun]] = {}
    for run in runs:
        by_setting.setdefault(_setting(source, run, run.config), []).append(run)
    halving = source.file.sweep.halving
    for setting, alike in by_setting.items():
        in_file, known = [run.config.metrics for run in alike], groups.setdefault(setting, [])
        others = [group for group in known if group.metrics not in in_file]
        if not others:
            continue
        earlier = max(others, key=lambda group: (len(group.finished), len(group.wanted)))
        for run in alike:
            own = _group_with(known, run.config.metrics)
            change = _Change(run, own, earlier)
            is_complete = bool(own.wanted) and own.wanted <= own.finished
            is_first = bool(earlier.wanted) and not (own.wanted or own.finished)
            if (change.is_behind or is_first) and not is_complete and not change.selects_by_new_score(halving):
                yield change


def _restore_metrics(
    source: SweepSource, runs: Sequence[SweepRun], changes: Sequence[_Change], groups: dict[str, list[_Group]]
) -> SweepSource | None:
    """Return the file with its earlier metrics; None if it does more than add some, or no edit suits all its runs."""
    for change in changes:
        if not change.added or any(metric not in change.own.metrics for metric in change.earlier.metrics):
            return None
    typed = _copy_tree(source.values | source.sections)
    for holder, key, variant in _metric_places(typed):
        metrics = _parse_metrics(holder[key])
        for run, own, earlier in changes:
            if own.metrics == metrics and (not variant or (run.variant and run.variant.name == variant)):
                holder[key] = list(map(_as_typed, earlier.metrics))
                break
    with suppress(ConfigError):
        restored = parse_sweep(source.kind, source.folder, typed)
        now = _expand(restored)
        if len(now) == len(runs) and not any(_find_changes(restored, now, groups)):
            return restored
    return None


def _copy_tree(value: Any) -> Any:
    """Copy nested values. Unlike `deepcopy`, this separates the parts that share a YAML anchor."""
    if isinstance(value, dict):
        return {key: _copy_tree(item) for key, item in value.items()}
    return list(map(_copy_tree, value)) if isinstance(value, list) else value


def _metric_places(typed: dict[str, Any]) -> Iterator[tuple[Any, str | int, str]]:
    """Yield each list of metrics in a file as (its container, its key there, the name of its variant if it has one)."""
    sweep = typed.get("sweep") or {}
    for variant, section in [("", typed), ("", sweep), *(sweep.get("variants") or {}).items()]:
        if not isinstance(section, dict):
            continue
        if "metrics" in section:
            yield section, "metrics", str(variant)
        for part in ("grid", "zip"):
            column = section[part].get("metrics") if isinstance(section.get(part), dict) else None
            if isinstance(column, list):
                for index in range(len(column)):
                    yield column, index, str(variant)


def _parse_metrics(typed: Any) -> Metrics:
    return validate_config(normalize_input({"metrics": typed or []})).metrics


def _as_typed(metric: MetricConfig) -> str | dict[str, Any]:
    """Return a metric as a user would write it."""
    defaults = asdict(_parse_metrics([metric.name])[0])
    given = {key: value for key, value in asdict(metric).items() if value != defaults[key]}
    return {"name": metric.name, **given} if given else metric.name


def _command(folder: SweepFolder, metrics: Sequence[MetricConfig]) -> str:
    typed = list(map(_as_typed, metrics))
    names = [metric for metric in typed if isinstance(metric, str)]
    listed = ",".join(names) if len(names) == len(typed) else json.dumps(typed)
    return shlex.join(["structlearn", "evaluate", str(folder.path), "--metrics", listed])
