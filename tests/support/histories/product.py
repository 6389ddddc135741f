"""All that the histories know of a sweep's internals: a run's folder, the climb, and the table that `paper` reads."""

import functools
import json
import math
from pathlib import Path
from typing import NamedTuple

import numpy as np
import yaml

from structlearn.analysis.load import load
from structlearn.analysis.paper.comparison import ROW, load_comparison
from structlearn.analysis.report_options import OptionError
from structlearn.analysis.script_scores import select_best_scores
from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.config.identity import added_key_defaults, compute_run_id
from structlearn.hpc.config.loading import config_to_yaml
from structlearn.hpc.files.record_file import RecordContents
from structlearn.hpc.run_folder import CONFIG_FILE, RECORD_FILE, SWEEP_DIR
from structlearn.jobs.scripts.launch_file import ScriptLaunch, is_script_run
from structlearn.jobs.sweep.climb import Score, make_axis, plan_climb
from structlearn.jobs.sweep.state import attempts
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder
from tests.support.histories.study import (
    CONFIGURED_KEYS,
    GRID_OF_LENGTH,
    LIST_OF_POINT,
    METRICS,
    MOMENTUM_OF_LIST,
    Rule,
    Setting,
    from_configured,
)

_LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
_KEYS = (*CONFIGURED_KEYS.values(), "steps")
_PHASES = ("data", "forward", "backward", "optimizer", "exchange", "evaluate", "checkpoint")
_EXCHANGE = {"rank": 0, "sent": 0, "received": 0, "skipped": 0, "bytes_sent": 0, "mass": 1.0, "seconds_blocked": 0.0}

MIXED_VERSIONS = "their results cannot be combined"
"""`paper` says so of a cell that has runs from before and after an edit."""


class Order(NamedTuple):
    """What a run's folder asks for. A script has neither rule nor metrics, as it logs the same under all.

    `source` is the id of the run from whose model it starts.
    """

    setting: Setting
    rule: Rule | None = None
    metrics: tuple[str, ...] = ()
    source: str = ""

    def fits(self, rule):
        """Return whether the run is sure to give a result under a rule."""
        if self.setting.point in GRID_OF_LENGTH and (self.rule.answer, rule.answer) == ("last", "best"):
            return False
        return not self.rule or (self.rule.steered_by == rule.steered_by and not self.lacks(rule.monitor))

    def lacks(self, monitor):
        """Return whether the run does not record a score."""
        return monitor.removeprefix("valid_") in set(METRICS).difference(self.metrics)


def read_order(run_dir):
    """Return what a run's folder asks for; None if it has lost the file that says so."""
    if not is_script_run(run_dir):
        return _parse_order((run_dir / CONFIG_FILE).read_text()) if (run_dir / CONFIG_FILE).exists() else None
    method, x, fixed, point, seed = ScriptLaunch.read(run_dir).words[2:]
    return Order(Setting(method, float(x), int(fixed), int(point), int(seed)))


def read_setting(run_dir):
    return read_order(run_dir).setting


@functools.lru_cache(1000)
def _parse_order(text):
    config = yaml.load(text, _LOADER)
    if "command" in config:
        return None
    values = {key: functools.reduce(dict.get, key.split("."), config) for key in _KEYS}
    monitor = (config.get("monitor") or {"name": "valid_accuracy"})["name"].replace("accuracy", "acc")
    rule = Rule(monitor, config["answer"], steers=bool(config.get("early_stopping")))
    metrics = tuple(metric["name"] for metric in config.get("metrics") or ())
    setting = Setting(**from_configured(values))
    setting = setting._replace(point=_find_list_point(config) or setting.point)
    return Order(setting, rule, metrics, Path(config["model"].get("weights") or "").name)


def _find_list_point(config):
    for point, (key, entries) in LIST_OF_POINT.items():
        if config["optimizer"]["momentum"] != MOMENTUM_OF_LIST[key] or len(config[key]) != len(entries):
            continue
        if all(entry.items() <= stored.items() for entry, stored in zip(entries, config[key], strict=True)):
            return point
    return None


def read_source(run_dir):
    """Return the folder from whose model a configured run starts."""
    return Path(load_frozen_config(run_dir).model.weights).absolute()


def list_wanted_runs(folder):
    """Return the names of the variants that show each listed run, unless it is obsolete."""
    return {run.id: run.names for run in SweepFolder(folder).runs().values() if not run.obsolete}


def count_obsolete_marks(run_dir):
    """Return how often the plan has cancelled a run."""
    return sum(attempt.reason == attempts.AS_OBSOLETE for attempt in attempts.read_attempts(run_dir))


def is_set_aside(folder, path):
    """Return whether a file of a run is among the results that were replaced."""
    return any((folder / SWEEP_DIR / "outdated").glob(f"*/{path}"))


def is_cancelled(run_dir):
    return attempts.is_cancelled(attempts.read_attempts(run_dir))


def needs_manual_retry(run_dir):
    return attempts.needs_manual_retry(attempts.read_attempts(run_dir))


def read_record_attributes(run_dir):
    """Return the attributes that a configured run knows when it begins."""
    config = load_frozen_config(run_dir)
    attributes = {
        "schema_version": 1,
        "run_id": compute_run_id(config),
        "config": config_to_yaml(config),
        "added_keys": json.dumps(added_key_defaults(config), separators=(",", ":")),
        "versions": "{}",
        "world_size": 1,
        "outputs": 10,
    }
    if config.metrics or config.monitor:
        modes = {metric.name: "max" for metric in config.metrics}
        attributes |= {"metrics": json.dumps(modes), "monitor": config.monitor.name if config.monitor else ""}
    return attributes


def write_record(run_dir, attributes, rows):
    """Write the record of a configured run as version 0.4.0 does, without the columns `level` and `tier`."""
    groups = {
        "epochs": {name: np.array([row[name] for row in rows]) for name in rows[0]},
        "exchange": {name: np.array([value]) for name, value in _EXCHANGE.items()},
        "profile": {name: np.full(len(rows), 0.1) for name in _PHASES},
    }
    RecordContents(attributes, groups).write(run_dir / RECORD_FILE)


def follow_climb(start, bounds, outcome):
    """Return the values that a climb tries, and its winner. `outcome` gives a score to minimize, or a word."""

    def as_outcome(values):
        score = outcome(values["x"])
        if isinstance(score, str):
            return score
        return Score(score) if math.isfinite(score) else "diverged"

    climb = plan_climb([_make_axis(start, *bounds)], [{}], as_outcome, lambda _: True)
    return frozenset(trial.values["x"] for trial in climb.trials), climb.winner and climb.winner["x"]


@functools.cache
def _make_axis(start, low, high):
    return make_axis("tune", "x", int(start), None, low, high)


class Shown(NamedTuple):
    """A finished run in a row of the table. `metrics` has the test scores of those metrics that it shows."""

    variant: str
    setting: Setting
    test_loss: float
    metrics: dict
    row: str
    run: str


class Trial(NamedTuple):
    x: float
    state: str
    score: float
    runs: tuple


class Cell(NamedTuple):
    """A variant at a point of the grid. `point` is None if the cell does not name it."""

    variant: str
    point: int | None
    label: str
    trials: list[Trial]
    winner: float | None
    is_decided: bool


class Table(NamedTuple):
    runs: list[Shown]
    cells: list[Cell]


def read_table(folder, *, as_paper=True):
    """Return the rows that `paper` shows, or more cheaply the final runs that enter means. Raises RecordError."""
    records = load(folder)
    runs, cells = records.runs, records.study.cells
    if as_paper:
        try:
            comparison = load_comparison(records)
            finished, cells = comparison.finished, comparison.cells
        except OptionError as error:
            if MIXED_VERSIONS in str(error):
                return read_table(folder, as_paper=False)
            finished = runs[:0]  # no final run
    else:
        runs = select_best_scores(records).runs
        finished = runs[runs["averaged"] & (runs["stage"] != "tuning")] if "stage" in runs else runs[runs["averaged"]]
    settings = read_settings(records)  # the table hides the values that tuning has chosen
    shown = []
    for run in _rows_of(finished, ["run", "variant", ROW, "test_loss", *(f"test_{name}" for name in METRICS)]):
        metrics = {name: run[f"test_{name}"] for name in METRICS if not math.isnan(run.get(f"test_{name}", math.nan))}
        variant, row = run.get("variant", ""), run.get(ROW, "")
        shown.append(Shown(variant, settings[run["run"]], run["test_loss"], metrics, row, _run_id(run["run"])))
    return Table(shown, list(map(_convert_cell, cells)))


def read_settings(records):
    """Return the setting of each run, by its id."""
    is_script = "config.method" in records.runs
    keys = Setting._fields if is_script else _KEYS
    settings = {}
    for run in _rows_of(records.runs, ["run", "seed", *(f"config.{key}" for key in keys)]):
        values = {key: run.get(f"config.{key}", run.get(key)) for key in keys}
        settings[run["run"]] = Setting(**from_configured(values))
    return settings


def _rows_of(frame, names):
    columns = {name: frame[name].tolist() for name in names if name in frame}
    return [dict(zip(columns, values, strict=True)) for values in zip(*columns.values(), strict=True)]


def _run_id(name):
    """Return the id in a run's name. A run that several rows show has a number in each further one."""
    return name.partition("~")[0]


def _convert_cell(cell):
    trials = [
        Trial(from_configured(each.setting)["x"], each.state, each.score, tuple(map(_run_id, each.runs)))
        for each in cell.trials
    ]
    winner = from_configured(cell.winner.setting)["x"] if cell.winner else None
    return Cell(cell.variant, from_configured(cell.point).get("point"), cell.label, trials, winner, cell.decided)
