"""The file of a simulated study, the scores of its runs, and the result of a run in closed form."""

import functools
import math
import random
from dataclasses import dataclass, replace
from typing import NamedTuple

import yaml

from structlearn.jobs.sweep.file.sweep_section import Tuning

FILE = "study.yaml"
FOLDER = "runs"
SCRIPT = "train.py"
EPOCHS = 4
VALUES = (1, 2, 3, 4, 5, 6)
DIVERGING = 9
"""A value of `x` with which the script logs NaN, as it does with all above `VALUES`."""
MAX_SEEDS = 3
"""The seeds of trials are larger."""
METRICS = ("f1", "recall")
CONFIGURED_KEYS = {
    "method": "optimizer.lr",
    "x": "data.batch_size",
    "fixed": "optimizer.weight_decay",
    "point": "optimizer.momentum",
    "seed": "seed",
}
"""The keys of a configured run that stand for the arguments of the script."""
_SCORES = ("valid_loss", "valid_acc", "test_loss", "valid_f1", "test_f1", "valid_recall", "test_recall")


class _Dumper(getattr(yaml, "CSafeDumper", yaml.SafeDumper)):
    def ignore_aliases(self, _):
        return True


class Lengths(NamedTuple):
    """A grid of `steps`, which are then a study's points. No two grids have a length in common."""

    steps: tuple[int, ...]
    every_steps: int | None
    schedule: str


LENGTH_GRIDS = (
    Lengths((20, 40, 70), None, "wsd"),
    Lengths((25, 45, 80), None, "constant"),
    Lengths((30, 55, 90), 10, "wsd"),
    Lengths((15, 60, 85), 10, "constant"),
)
GRID_OF_LENGTH = {steps: grid for grid in LENGTH_GRIDS for steps in grid.steps}
_BEST_STEP = 15

_DROPOUT, _SMOOTHING = {"name": "dropout", "rate": 0.1}, {"name": "label_smoothing", "rate": 0.2}
_SHADE = {"name": "shade", "strength": 0.001}
_L1, _L2 = {"name": "l1", "strength": 0.001}, {"name": "l2", "strength": 0.01}
LISTS = {
    "regularizers": {
        1000: [],
        1001: [_DROPOUT],
        1002: [_DROPOUT | {"rate": 0.5}],
        1003: [_SHADE],
        1004: [_DROPOUT, _SHADE],
        1005: [_SHADE, _DROPOUT],
        1006: [_DROPOUT, _SMOOTHING],
        1007: [_DROPOUT, _SMOOTHING | {"rate": 0.3}],
    },
    "penalties": {
        2000: [],
        2001: [_L2],
        2002: [_L2 | {"strength": 0.1}],
        2003: [_L1],
        2004: [_L2, _L1],
        2005: [_L2, _L1 | {"strength": 0.1}],
    },
}
"""The points of configured runs that stand for a list, by its key."""
LIST_OF_POINT = {point: (key, entries) for key, lists in LISTS.items() for point, entries in lists.items()}
MOMENTUM_OF_LIST = {"regularizers": 0.5, "penalties": 0.6}
"""What tells from a run's folder which of two empty lists is its point."""


class Logging(NamedTuple):
    """The epochs in which a script validates and tests. Epoch 0 is a test before the training, logged by step.

    With `has_own_call`, a test is a row of its own, after its epoch's.
    """

    validated: tuple[int, ...] = (1, 2, 3, 4)
    tested: tuple[int, ...] = (1, 2, 3, 4)
    has_own_call: bool = False


IRREGULAR_LOGGING = {
    11: Logging(tested=(0, 4), has_own_call=True),
    12: Logging(tested=(1, 4)),
    13: Logging(tested=(2, 4), has_own_call=True),
    14: Logging(tested=(4,)),
    15: Logging(tested=(1, 3)),
    16: Logging(validated=(2, 4), tested=(1, 2, 3, 4)),
    17: Logging(validated=(1, 3, 4), tested=(2, 4)),
}
"""By the value of `fixed`."""


class Setting(NamedTuple):
    """The arguments of the script: a variant's method, the tuned value, a fixed one, the grid's point, the seed."""

    method: str
    x: float
    fixed: int
    point: int
    seed: int

    @property
    def is_trial(self):
        return self.seed >= MAX_SEEDS

    @property
    def logging(self):
        return IRREGULAR_LOGGING.get(self.fixed, Logging())


def to_configured(values):
    """Return values of a `Setting` as the keys of a configured run. Other keys, and all values of `x`, stay."""
    converted = {}
    for name, value in values.items():
        if name == "method":
            converted[CONFIGURED_KEYS[name]] = (ord(value) - ord("a") + 1) / 100
        elif name == "point" and value in GRID_OF_LENGTH:
            converted["steps"] = value
        elif name == "point" and value in LIST_OF_POINT:
            converted.update([LIST_OF_POINT[value]])
        elif name in {"fixed", "point"}:
            converted[CONFIGURED_KEYS[name]] = value / 100
        else:
            converted[CONFIGURED_KEYS.get(name, name)] = value
    return converted


def from_configured(values):
    """Undo `to_configured`. The keys of a script stay."""
    names, converted = {key: name for name, key in CONFIGURED_KEYS.items()}, {}
    for key, value in values.items():
        if key == CONFIGURED_KEYS["method"]:
            converted["method"] = chr(ord("a") + round(100 * value) - 1)
        elif names.get(key) in {"fixed", "point"}:
            converted[names[key]] = round(100 * value)
        else:
            converted[names.get(key, key)] = value
    if (steps := converted.pop("steps", None)) in GRID_OF_LENGTH:
        converted["point"] = int(steps)
    return converted


class Rule(NamedTuple):
    """What selects a run's epoch. If it `steers`, a configured run has early stopping, which watches the monitor."""

    monitor: str = "valid_loss"
    answer: str = "best"
    steers: bool = False

    @property
    def steered_by(self):
        return self.monitor if self.steers else ""


RULES = [Rule(monitor, answer) for monitor in ("valid_loss", "valid_acc") for answer in ("best", "last")]
METRIC_RULES = [Rule("valid_f1", answer) for answer in ("best", "last")]
"""Only configured runs have these, and record their monitor only if they have that metric."""


@dataclass(frozen=True)
class Variant:
    """A variant. Without `tune` it has the first of its values, or the `x` of the variant that it extends.

    One that climbs starts from that value, and unless it extends another, stays within its values.
    `starts_from` names the variant of its `model.weights`. One that `has_grid` and no `tune` has all its values.
    """

    name: str
    method: str
    values: tuple[int, ...]
    is_tuned: bool = True
    climbs: bool = False
    extends: str = ""
    starts_from: str = ""
    has_grid: bool = False

    @property
    def untuned_values(self):
        return self.values if self.has_grid else self.values[:1]

    def with_renamed_links(self, names):
        """Return the variant that builds on other names, which a mapping gives."""
        extends, starts_from = (names.get(name, name) for name in (self.extends, self.starts_from))
        return replace(self, extends=extends, starts_from=starts_from)

    @property
    def bounds(self):
        if self.extends or len(self.values) == 1:
            return None, None
        return min(self.values), max(self.values)

    def section(self, spell):
        """Return the variant's part of the file. `spell` converts a mapping with the names of a `Setting`."""
        section = spell({"method": self.method})
        if self.extends:
            section["extends"] = self.extends
        if self.starts_from:
            section["model.weights"] = {"variant": self.starts_from}
        low, high = self.bounds
        if self.is_tuned and not self.climbs:
            return section | {"tune": spell({"x": list(self.values)})}
        if self.is_tuned and low:
            return section | {"tune": spell({"x": {"start": self.values[0], "min": low, "max": high}})}
        if self.has_grid and not self.is_tuned:
            return section | {"grid": spell({"x": list(self.values)})}
        if not self.extends:
            section |= spell({"x": self.values[0]})
        return section | {"tune": list(spell({"x": None}))} if self.is_tuned else section


@dataclass(frozen=True)
class StudyFile:
    """A sweep file. `search` is "tune", or else "halving", "tpe" or "tpe+halving" over `settings` values of `x`.

    `proxy` names a key that the trials change. With "point", the cells of a variant share their trials.
    A file that `is_configured` has no script, and always has "tune". Only such a file has `metrics`.
    """

    search: str = "tune"
    variants: tuple[Variant, ...] = ()
    fixed: int = 1
    points: tuple[int, ...] = (1,)
    seeds: int = 1
    trial_seeds: int = 1
    rule: Rule = RULES[0]
    parallel: int = 8
    pack: int = 1
    settings: int = 5
    proxy: str = ""
    is_configured: bool = False
    metrics: tuple[str, ...] = ()
    keep_models: bool = True
    share_beginnings: bool = True

    @property
    def lengths(self):
        """The grid from which its points are; None if they are no lengths."""
        return GRID_OF_LENGTH.get(self.points[0])

    @property
    def rules(self):
        """The rules to which an edit may change."""
        rules = [*RULES, *METRIC_RULES] if self.is_configured else RULES
        return [rule._replace(steers=self.rule.steers) for rule in rules]

    @functools.cached_property
    def seeds_of_trials(self):
        return list(Tuning(seeds=self.trial_seeds).trial_seeds)

    @property
    def proxy_values(self):
        if self.lengths and self.proxy == "point":
            return {"point": self.lengths.steps[0]}
        return {self.proxy: 3} if self.proxy else {}

    def lineage(self, name):
        """Return a variant and those that it extends, the nearest first."""
        for variant in self.variants:
            if variant.name == name:
                return [variant, *self.lineage(variant.extends)]
        return []

    def descends(self, name, ancestor):
        """Return whether a variant is another, or builds on it through `extends` and `model.weights`."""
        links = [link for each in self.lineage(name)[:1] for link in (each.extends, each.starts_from)]
        return name == ancestor or any(self.descends(link, ancestor) for link in links if link)

    def source_of(self, variant):
        """Return the variant from whose models one starts, also through `extends`; None if there is none."""
        names = [each.starts_from for each in self.lineage(variant.name) if each.starts_from]
        return self.lineage(names[0])[0] if names else None

    def depth(self, variant):
        """Return a number that is larger than those of the variants on which one builds."""
        return sum(self.descends(variant.name, other.name) for other in self.variants)

    def with_swapped_names(self, first, second):
        """Return the file in which two variants have each other's name. Each variant extends what it did before."""
        names = {first: second, second: first}
        variants = (
            replace(each.with_renamed_links(names), name=names.get(each.name, each.name)) for each in self.variants
        )
        return replace(self, variants=tuple(variants))

    def is_plain(self, variant):
        """Return whether the file itself lists a variant's final runs."""
        return not any(each.is_tuned or each.starts_from for each in self.lineage(variant.name))

    def text(self):
        resources = {"mpi": "none", "timeout_min": 10_000, "parallel": self.parallel, "pack": self.pack}
        values = {"run_dir": FOLDER, "epochs": EPOCHS, "resources": resources}
        values |= self._configured_values() if self.is_configured else self._script_values()
        if self.lengths:
            del values["epochs"]
            values["schedule"] = {"name": self.lengths.schedule}
            values["evaluation"] = {"every_steps": self.lengths.every_steps}
        if self.search == "tune":
            values["sweep"] = self._tuning_section()
        else:
            values |= {"method": "a", "point": 1, "seed": 0, "sweep": self._search_section()}
        return yaml.dump(values, Dumper=_Dumper, sort_keys=False, default_flow_style=None)

    def _script_values(self):
        monitor = {"name": self.rule.monitor}
        if self.rule.answer == "last":
            monitor["answer"] = "last"
        command = f"python {SCRIPT} {{method}} {{x}} {{fixed}} {{point}} {{seed}}"
        return {"command": command, "monitor": monitor, "fixed": self.fixed}

    def _configured_values(self):
        optimizer = {"name": "sgd", "weight_decay": self.spell({"fixed": self.fixed})[CONFIGURED_KEYS["fixed"]]}
        if self.points[0] in LIST_OF_POINT:
            optimizer["momentum"] = MOMENTUM_OF_LIST[LIST_OF_POINT[self.points[0]][0]]
        values = {"data": {"name": "digits"}, "optimizer": optimizer, "answer": self.rule.answer}
        if self.rule.steers:
            values["early_stopping"] = {"patience": EPOCHS - 1}
        if self.rule.steers or self.rule.monitor != "valid_acc":  # else it is the default
            values["monitor"] = self.rule.monitor.replace("acc", "accuracy")
        if metrics := [name for name in METRICS if name in self.metrics or self.rule.monitor == f"valid_{name}"]:
            values["metrics"] = metrics
        return values

    def spell(self, values):
        """Return values of a `Setting` with this file's keys."""
        return to_configured(values) if self.is_configured else dict(values)

    def _tuning_section(self):
        variants = {variant.name: variant.section(self.spell) for variant in self.variants}
        points = [self.spell({"point": point}) for point in self.points]
        grid = {key: [point[key] for point in points] for key in points[0]}
        section = {"seeds": self.seeds, "grid": grid, "variants": variants}
        if self.is_configured:  # or the first `tune` would change the split, and rightly repeat the finished runs
            section["test_seed"] = 0
        if not self.share_beginnings:
            section["share_beginnings"] = False
        if any(variant.is_tuned for variant in self.variants):
            section["tuning"] = {"seeds": self.trial_seeds}
            if not self.keep_models:
                section["tuning"]["keep_models"] = False
            if self.proxy:
                section["tuning"]["proxy"] = self.spell(self.proxy_values)
        return section

    def _search_section(self):
        if "tpe" in self.search:
            section = {"random": {"x": {"uniform": [0, 1]}}, "runs": self.settings, "sampler": "tpe", "concurrent": 2}
        else:
            section = {"grid": {"x": [number / 16 for number in range(1, self.settings + 1)]}}
        if "halving" in self.search:
            section["halving"] = {"factor": 2, "from_epochs": 1}
        return section


def script_text(version):
    return f"VERSION = {version}\n"


@functools.lru_cache(10_000)
def scores(setting, version, epoch, steered_by=""):
    """Return an epoch's scores. Any change of an argument gives unrelated scores, so no mix-up goes unseen.

    `version` is the `edition` of a training: the version of its code, and on a GPU its take.
    """
    draw = random.Random(repr([setting.method, *map(float, setting[1:]), version, epoch]) + steered_by)
    return {name: math.nan if setting.x > max(VALUES) else draw.uniform(0.1, 0.9) for name in _SCORES}


@functools.lru_cache(10_000)
def selected_epoch(setting, version, rule):
    """Return the epoch with which a finished run counts."""
    if rule.answer == "last" or setting.x > max(VALUES):
        return EPOCHS
    choose = min if rule.monitor == "valid_loss" else max
    return choose(setting.logging.validated, key=lambda n: scores(setting, version, n, rule.steered_by)[rule.monitor])


def result(setting, version, rule):
    """Return the scores of that epoch."""
    if setting.point in GRID_OF_LENGTH:
        curve = [scores_at_step(setting, step) for step in evaluated_steps(setting.point)]
        return curve[select_position([values[rule.monitor] for values in curve], rule)]
    return scores(setting, version, selected_epoch(setting, version, rule), rule.steered_by)


def planted_test_loss(setting, version, rule):
    """Return the test loss of the selected epoch, or else that of the run's end; NaN if it has logged neither."""
    for epoch in (selected_epoch(setting, version, rule), EPOCHS):
        if epoch in setting.logging.tested:
            return scores(setting, version, epoch, rule.steered_by)["test_loss"]
    return math.nan


def select_position(monitored, rule):
    """Return the position of the value that a rule selects."""
    if rule.answer == "last" or math.isnan(monitored[-1]):
        return len(monitored) - 1
    return monitored.index(min(monitored) if rule.monitor == "valid_loss" else max(monitored))


def evaluated_steps(length):
    """Return the steps at which a run of a grid of lengths is evaluated if it trains alone."""
    interval = GRID_OF_LENGTH[length].every_steps or math.ceil(length / 10)
    return [*range(interval, length, interval), length]


def scores_at_step(setting, step):
    """Return scores that are best early, as those of a model that overfits. All lengths agree until their decay."""
    is_decaying = GRID_OF_LENGTH[setting.point].schedule == "wsd" and step > 0.8 * setting.point
    noise = scores(setting if is_decaying else setting._replace(point=0), 1, step)
    error = abs(step - _BEST_STEP) / 200
    return {name: value / 4 + (error if name.endswith("loss") else 0.7 - error) for name, value in noise.items()}
