"""Group the runs of a sweep into kinds that cost the same for each step, and make a short run of each kind."""

import math
from collections.abc import Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, Final, NamedTuple

from structlearn.hpc.config.dotted_keys import flatten_keys
from structlearn.hpc.config.identity import hash_identity
from structlearn.hpc.config.loading import config_to_dict, resolve_config
from structlearn.hpc.config.overrides import set_dotted_key
from structlearn.hpc.config.sections.lr_schedule import WARMUP_KEYS
from structlearn.jobs.sweep.file.training_runs import SweepRun

STEPS: Final = 40
"""Steps of a short run, in two epochs. Pruning to a size keeps its share of them, and makes about four cuts."""
EVALUATION_BATCHES: Final = 8
TIME_LIMIT_MIN: Final = 60
"""Most minutes before a job's stop signal: short jobs start sooner, but a node may have to copy the data first."""
_SHORTENED: Final[dict[str, Any]] = {
    "loggers": [],
    "early_stopping": None,
    "data.grow": None,
    "evaluation.every_epochs": 1,
    "checkpoint.every_steps": None,
    "schedule.decay_steps": STEPS // 4,
    "optimizer.drop_heads_after": 1,
    "model.binarize_after": 1,
    "pruning.patience_from_epoch": 1,
    "pruning.stopping_rule.patience_from_epoch": 1,
    "pruning.every_epochs": 1,
    "pruning.until_epoch": 1,
    "pruning.until_step": None,
    "pruning.target.until_step": None,
    "sparsity.rewind": 1,
}
"""The short run's values for those of these keys that a run sets."""
_FREE_NUMBERS: Final = (
    "optimizer.",
    "schedule.",
    "regularizers.",
    "penalties.",
    "ema.",
    "pruning.strength",
    "pruning.weight_strength",
    "pruning.gamma",
)
"""Prefixes of the keys whose real numbers change what a step computes, but not what it costs, unless they are 0."""


class Kind(NamedTuple):
    """Runs that differ only in seed, length, rates and strengths, and the short run that stands for them."""

    short_run: SweepRun
    runs: list[SweepRun]
    cost_keys: dict[str, Any]
    """What tells its short run from the others, by dotted key."""
    near: str = ""
    """If its runs also differ in drawn sizes, those of the short run."""

    @property
    def label(self) -> str:
        """The values that its runs have in common, of the keys that vary in the sweep."""
        shared = set.intersection(*(set(run.label.split()) for run in self.runs))
        words = [word for word in self.short_run.label.split() if word in shared and not word.startswith("seed=")]
        if self.near and len(self.runs) > 1:
            words.append(f"near {self.near}")
        return " ".join(words) or "as in the file"


def group_into_kinds(runs: Sequence[SweepRun], scratch: Path) -> list[Kind]:
    """Return the kinds, whose short runs have their folders in `scratch`. Nothing is written."""
    kinds: dict[str, Kind] = {}
    for run in runs:
        values = _shorten(run)
        keys = _cost_keys(values | {"resources": asdict(run.resources)})
        name = hash_identity(keys)
        if name not in kinds:
            values["run_dir"] = str(scratch / name)
            limit = TIME_LIMIT_MIN + math.ceil(run.resources.signal_s / 60)
            resources = replace(run.resources, timeout_min=min(run.resources.timeout_min, limit))
            kinds[name] = Kind(SweepRun(name, run.label, resolve_config(values), resources, values), [], keys)
        kinds[name].runs.append(run)
    return list(kinds.values())


def _shorten(run: SweepRun) -> dict[str, Any]:
    """Return all keys of a run, with a length of `STEPS`."""
    config, values = run.config, config_to_dict(run.config)
    given = flatten_keys(values)
    samples = EVALUATION_BATCHES * run.resources.ranks * (config.evaluation.batch_size or config.data.batch_size)
    changes = {key: value for key, value in _SHORTENED.items() if given.get(key)} | {
        "steps": STEPS,
        "evaluation.every_steps": STEPS // 2,
        "evaluation.samples": min(samples, config.evaluation.samples or samples),
    }
    if any(getattr(config.schedule, key) for key in WARMUP_KEYS):
        # As long as possible: a rate that needs thousands of steps of warm-up may diverge after ten.
        values["schedule"] |= dict.fromkeys(WARMUP_KEYS, 0) | {"warmup_steps": STEPS - STEPS // 4}
    for key, value in changes.items():
        set_dotted_key(values, key, value)
    return values


def _cost_keys(values: dict[str, Any]) -> dict[str, Any]:
    keys = flatten_keys(values, into_lists=True)
    del keys["seed"], keys["run_dir"]
    for key, value in keys.items():
        if isinstance(value, float) and key.startswith(_FREE_NUMBERS):
            keys[key] = value != 0
    return keys
