"""The file of a simulated study, the scores of its script, and the result of a run in closed form."""

import functools
import math
import random
from dataclasses import dataclass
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
_DUMPER = getattr(yaml, "CSafeDumper", yaml.SafeDumper)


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


class Rule(NamedTuple):
    monitor: str = "valid_loss"
    answer: str = "best"


RULES = [Rule(monitor, answer) for monitor in ("valid_loss", "valid_acc") for answer in ("best", "last")]


@dataclass(frozen=True)
class Variant:
    """A variant. Without `tune` it has the first of its values, or the `x` of the variant that it extends.

    One that climbs starts from that value, and unless it extends another, stays within its values.
    """

    name: str
    method: str
    values: tuple[int, ...]
    is_tuned: bool = True
    climbs: bool = False
    extends: str = ""

    @property
    def bounds(self):
        if self.extends or len(self.values) == 1:
            return None, None
        return min(self.values), max(self.values)

    def section(self):
        section = {"method": self.method}
        if self.extends:
            section["extends"] = self.extends
        low, high = self.bounds
        if self.is_tuned and not self.climbs:
            return section | {"tune": {"x": list(self.values)}}
        if self.is_tuned and low:
            return section | {"tune": {"x": {"start": self.values[0], "min": low, "max": high}}}
        if not self.extends:
            section["x"] = self.values[0]
        return section | {"tune": ["x"]} if self.is_tuned else section


@dataclass(frozen=True)
class StudyFile:
    """A sweep file. `search` is "tune", or else "halving", "tpe" or "tpe+halving" over `settings` values of `x`.

    `proxy` names a key that the trials change. With "point", the cells of a variant share their trials.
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

    @functools.cached_property
    def seeds_of_trials(self):
        return list(Tuning(seeds=self.trial_seeds).trial_seeds)

    @property
    def proxy_values(self):
        return {self.proxy: 3} if self.proxy else {}

    def lineage(self, name):
        """Return a variant and those that it extends, the nearest first."""
        for variant in self.variants:
            if variant.name == name:
                return [variant, *self.lineage(variant.extends)]
        return []

    def descends(self, name, ancestor):
        return any(variant.name == ancestor for variant in self.lineage(name))

    def is_plain(self, variant):
        """Return whether the file itself lists a variant's final runs."""
        return not any(each.is_tuned for each in self.lineage(variant.name))

    @property
    def is_valid(self):
        """False if two untuned variants make the same runs, which a fresh folder refuses too."""
        plain = [(each.method, self.lineage(each.name)[-1].values[0]) for each in self.variants if self.is_plain(each)]
        return len(set(plain)) == len(plain)

    def text(self):
        monitor = {"name": self.rule.monitor}
        if self.rule.answer == "last":
            monitor["answer"] = "last"
        values = {
            "run_dir": FOLDER,
            "command": f"python {SCRIPT} {{method}} {{x}} {{fixed}} {{point}} {{seed}}",
            "monitor": monitor,
            "epochs": EPOCHS,
            "fixed": self.fixed,
            "resources": {"mpi": "none", "timeout_min": 10_000, "parallel": self.parallel, "pack": self.pack},
        }
        if self.search == "tune":
            values["sweep"] = self._tuning_section()
        else:
            values |= {"method": "a", "point": 1, "seed": 0, "sweep": self._search_section()}
        return yaml.dump(values, Dumper=_DUMPER, sort_keys=False, default_flow_style=None)

    def _tuning_section(self):
        variants = {variant.name: variant.section() for variant in self.variants}
        section = {"seeds": self.seeds, "grid": {"point": list(self.points)}, "variants": variants}
        if any(variant.is_tuned for variant in self.variants):
            section["tuning"] = {"seeds": self.trial_seeds}
            if self.proxy:
                section["tuning"]["proxy"] = self.proxy_values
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


def scores(setting, version, epoch):
    """Return what the script logs. Any change of an argument gives unrelated scores, so no mix-up goes unseen."""
    draw = random.Random(repr([setting.method, *map(float, setting[1:]), version, epoch]))
    names = ("valid_loss", "valid_acc", "test_loss")
    return {name: math.nan if setting.x > max(VALUES) else draw.uniform(0.1, 0.9) for name in names}


@functools.lru_cache(10_000)
def result(setting, version, rule):
    """Return the scores of the epoch with which a finished run counts."""
    epochs = [scores(setting, version, epoch) for epoch in range(1, EPOCHS + 1)]
    if rule.answer == "last":
        return epochs[-1]
    choose = min if rule.monitor == "valid_loss" else max
    return choose(epochs, key=lambda row: row[rule.monitor])
