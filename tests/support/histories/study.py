"""The file of a simulated study, the scores of its script, and the winners that follow from both in closed form."""

import math
import random
from dataclasses import dataclass
from typing import NamedTuple

import yaml

from structlearn.jobs.sweep.sweep_section import Tuning

FILE = "study.yaml"
FOLDER = "runs"
SCRIPT = "train.py"
EPOCHS = 4
VALUES = (1, 2, 3, 4, 5, 6)
DIVERGING = 9
"""The value of `x` with which the script logs NaN."""
MAX_SEEDS = 3
"""The seeds of trials are larger."""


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
    """A variant. Without `tune` it has the first of its values."""

    name: str
    method: str
    values: tuple[int, ...]
    is_tuned: bool = True


@dataclass(frozen=True)
class StudyFile:
    """A sweep file. `search` is "tune", or else "halving", "tpe" or "tpe+halving" over `settings` values of `x`."""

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

    @property
    def seeds_of_trials(self):
        return list(Tuning(seeds=self.trial_seeds).trial_seeds)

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
        return yaml.safe_dump(values, sort_keys=False, default_flow_style=None)

    def _tuning_section(self):
        variants = {}
        for variant in self.variants:
            choice = {"tune": {"x": list(variant.values)}} if variant.is_tuned else {"x": variant.values[0]}
            variants[variant.name] = {"method": variant.method, **choice}
        section = {"seeds": self.seeds, "grid": {"point": list(self.points)}, "variants": variants}
        if any(variant.is_tuned for variant in self.variants):
            section["tuning"] = {"seeds": self.trial_seeds}
        return section

    def _search_section(self):
        if "tpe" in self.search:
            section = {"random": {"x": {"uniform": [0, 1]}}, "runs": self.settings, "sampler": "tpe", "concurrent": 2}
        else:
            section = {"grid": {"x": list(range(10, 10 + self.settings))}}
        if "halving" in self.search:
            section["halving"] = {"factor": 2, "from_epochs": 1}
        return section

    def has(self, setting, *, tuned):
        """Return whether a tuned, or else an untuned variant lists a setting, whatever its seed."""
        if setting.fixed != self.fixed or setting.point not in self.points:
            return False
        for variant in self.variants:
            values = variant.values if tuned else variant.values[:1]
            if variant.is_tuned == tuned and variant.method == setting.method and setting.x in values:
                return True
        return False


def script_text(version):
    return f"VERSION = {version}\n"


def scores(setting, version, epoch):
    """Return what the script logs. Any change of an argument gives unrelated scores, so no mix-up goes unseen."""
    draw = random.Random(repr([setting.method, *map(float, setting[1:]), version, epoch]))
    names = ("valid_loss", "valid_acc", "test_loss")
    return {name: math.nan if setting.x == DIVERGING else draw.uniform(0.1, 0.9) for name in names}


def result(setting, version, rule):
    """Return the scores of the epoch with which a finished run counts."""
    epochs = [scores(setting, version, epoch) for epoch in range(1, EPOCHS + 1)]
    if rule.answer == "last":
        return epochs[-1]
    return _chooser(rule)(epochs, key=lambda row: row[rule.monitor])


def trial_score(setting, seeds, version, rule):
    return sum(result(setting._replace(seed=seed), version, rule)[rule.monitor] for seed in seeds) / len(seeds)


def best_value(setting, values, seeds, version, rule):
    """Return the value of `x` that wins the cell of a setting; None if none has a score."""
    finite = [x for x in values if x != DIVERGING]
    return _chooser(rule)(finite, key=lambda x: trial_score(setting._replace(x=x), seeds, version, rule), default=None)


def _chooser(rule):
    return min if rule.monitor == "valid_loss" else max
