"""One ``evaluation.samples`` for all runs of a sweep on text, if its file gives none.

A run's own default follows its length. In a sweep, scores must be of the same samples, and lengths must have equal keys
to share their beginning. So the smallest default becomes a key of the file, as jobs and an artifact get it. Trials on a
shorter proxy are compared only with each other, and get a number of their own.
"""

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.config.dotted_keys import flatten_keys
from structlearn.hpc.config.sections.evaluation import SAMPLES_KEY
from structlearn.hpc.config.user_input import normalize_input
from structlearn.hpc.run_folder import VARIANT_FILE
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.path_checks import is_existing_folder
from structlearn.jobs.sweep.file.defaults import find_begun_version, load_default_keys
from structlearn.jobs.sweep.file.run_kind import variant_name
from structlearn.jobs.sweep.file.training_runs import SweepRun

_PROXY_KEY: Final = f"sweep.tuning.proxy.{SAMPLES_KEY}"
RunBuilder = Callable[[Mapping[str, int], int], tuple[Sequence[SweepRun], Sequence[SweepRun]]]
"""Returns a sweep's runs without and with the proxy, given further keys and a set of defaults. Raises ConfigError."""


def choose_common_samples(
    values: dict[str, Any], sections: Mapping[str, Any], folder: Path, build_runs: RunBuilder
) -> dict[str, int]:
    """Return the dotted keys to add to a sweep's file; none if its runs take no default, or some are not on text.

    The folder's earlier number is kept if the file has a run that was submitted with it, or lacks one of the folder's
    variants.
    """
    typed = str([values, sections]).lower()
    if "tokens" not in typed and "text" not in typed:  # this spares other sweeps a second expansion
        return {}
    with suppress(ConfigError, OSError):  # expanding and submitting the sweep report these
        return {} if _gives_samples(values) else _choose_numbers(folder, build_runs)
    return {}


def _choose_numbers(folder: Path, build_runs: RunBuilder) -> dict[str, int]:
    version = find_begun_version(folder)
    finals, trials = build_runs({}, version)
    if any(run.config.data.facts.inputs != "tokens" for run in finals):
        return {}
    numbers = {SAMPLES_KEY: _smallest_default(finals), _PROXY_KEY: _smallest_default(trials)}
    chosen = {key: number for key, number in numbers.items() if number}
    earlier = {key: number for key, number in load_default_keys(folder).items() if key in chosen}
    if earlier and earlier != chosen:
        earlier_finals, earlier_trials = build_runs(earlier, version)
        if _has_begun(folder, earlier_trials):
            return earlier
        if SAMPLES_KEY in earlier and (_has_begun(folder, earlier_finals) or _has_other_variants(folder, finals)):
            chosen[SAMPLES_KEY] = earlier[SAMPLES_KEY]
    if len(chosen) == len(numbers) and chosen[_PROXY_KEY] >= chosen[SAMPLES_KEY]:
        del chosen[_PROXY_KEY]
    return chosen


def _smallest_default(runs: Iterable[SweepRun]) -> int | None:
    """Return None if the runs take no default, or differ in `data.length`: equal samples would then be other text."""
    configs = [run.config for run in runs if run.config.evaluation.samples and not _gives_samples(run.values)]
    if len({getattr(config.data, "length", None) for config in configs}) != 1:
        return None
    return min(filter(None, (config.evaluation.samples for config in configs)))


def _has_begun(folder: Path, runs: Iterable[SweepRun]) -> bool:
    return any(is_existing_folder(folder / run.id) for run in runs)


def _has_other_variants(folder: Path, runs: Iterable[SweepRun]) -> bool:
    names = set(map(variant_name, runs))
    for file in folder.glob(f"*/{VARIANT_FILE}"):
        with suppress(OSError, ValueError, LookupError, TypeError):
            if json.loads(file.read_bytes())["name"] not in names:
                return True
    return False


def _gives_samples(values: Mapping[str, Any]) -> bool:
    return SAMPLES_KEY in flatten_keys(normalize_input(values))
