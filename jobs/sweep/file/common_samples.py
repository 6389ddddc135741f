"""One ``evaluation.samples`` for all runs of a sweep on text, if its file gives none.

A run's own default follows its length. In a sweep, scores must be of the same samples, and lengths must have equal keys
to share their beginning. So the smallest default becomes a key of the file, as jobs and an artifact get it.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from structlearn.hpc.config.default_sets import latest_defaults_version
from structlearn.hpc.config.dotted_keys import flatten_keys
from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.config.overrides import set_dotted_key
from structlearn.hpc.config.sections.evaluation import SAMPLES_KEY
from structlearn.hpc.config.user_input import normalize_input
from structlearn.hpc.run_folder import CONFIG_FILE
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.file.defaults import load_default_samples, load_defaults_version
from structlearn.jobs.sweep.file.training_runs import SweepRun

RunBuilder = Callable[[dict[str, Any], int], Sequence[SweepRun]]
"""Returns a sweep's runs, given the keys that they have in common and a set of defaults. Raises ConfigError."""


def choose_common_samples(
    values: dict[str, Any], sections: Mapping[str, Any], folder: Path, build_runs: RunBuilder
) -> int | None:
    """Return the number for a sweep's runs; None if they take no default, or some are not on text.

    The folder's earlier number is kept as long as the file has a run that was submitted with it.
    """
    typed = str([values, sections]).lower()
    if "tokens" not in typed and "text" not in typed:  # this spares other sweeps a second expansion
        return None
    with suppress(ConfigError, OSError):  # expanding and submitting the sweep report these
        if _gives_samples(values):
            return None
        version = _begun_version(folder)
        runs = build_runs(values, version)
        numbers = [run.config.evaluation.samples for run in runs if not _gives_samples(run.values)]
        if not any(numbers) or any(run.config.data.facts.inputs != "tokens" for run in runs):
            return None
        smallest, earlier = min(filter(None, numbers)), load_default_samples(folder)
        if earlier is None or earlier == smallest:
            return smallest
        has_begun = any((folder / run.id).is_dir() for run in build_runs(with_samples(values, earlier), version))
        return earlier if has_begun else smallest
    return None


def with_samples(values: Mapping[str, Any], samples: int) -> dict[str, Any]:
    """Return a copy of a file's values with ``evaluation.samples``."""
    changed = dict(values)
    set_dotted_key(changed, SAMPLES_KEY, samples)
    return changed


def _gives_samples(values: Mapping[str, Any]) -> bool:
    return SAMPLES_KEY in flatten_keys(normalize_input(values))


def _begun_version(folder: Path) -> int:
    """Return a sweep's set of defaults. If its number is not stored, one of its runs has it."""
    if version := load_defaults_version(folder):
        return version
    some_run = next(folder.glob(f"{'[0-9a-f]' * 12}/{CONFIG_FILE}"), None)
    begun = some_run and load_frozen_config(some_run.parent)
    return begun.defaults_version if begun else latest_defaults_version()
