"""One test split for all runs of a sweep whose results choose its settings.

If each seed drew its own, one run would validate on the test samples of another, and the choice would favor what suits
them. So such a file gets the key ``sweep.test_seed``, as jobs and an artifact get it. The folder keeps that key after
an edit: its runs have that split, and values that were chosen on it may since have been written into the file.

Rejected: keeping the final runs' test samples from the trials. With ten seeds, a tenth of the data would remain.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.config.default_sets import FIRST_SET_WITH_SHARED_TEST, VERSION_KEY
from structlearn.hpc.config.dotted_keys import flatten_keys
from structlearn.hpc.config.sections.data import CustomData, DataConfig
from structlearn.hpc.config.sections.named_unions import field_types, section_names, section_types
from structlearn.hpc.config.shared_keys import move_keys_to_options
from structlearn.hpc.config.user_input import normalize_input
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.file.combinations import Combination
from structlearn.jobs.sweep.file.defaults import find_begun_version, load_default_keys
from structlearn.jobs.sweep.file.sweep_section import Sweep
from structlearn.jobs.sweep.file.training_runs import merge_values
from structlearn.jobs.sweep.file.variant_search import VariantSearch

_SWEEP_KEY: Final = "sweep.test_seed"
_NAMES_WITHOUT_KEY: Final = tuple(
    name for kind in section_types(DataConfig) if "test_seed" not in field_types(kind) for name in section_names(kind)
)
"""The data whose test split is published."""


def choose_test_seed(
    typed: Mapping[str, Any],
    sweep: Sweep,
    searches: Mapping[str, VariantSearch],
    folder: Path,
    list_combinations: Callable[[], Iterable[Combination]],
) -> dict[str, int]:
    """Return the dotted key to add to a sweep's file; none if that gives it, or if each seed may draw its own split."""
    if "test_seed" in normalize_input(typed.get("sweep") or {}, Sweep):
        return {}
    with suppress(ConfigError, OSError):  # expanding and submitting the sweep report these
        if _SWEEP_KEY in load_default_keys(folder):
            return {_SWEEP_KEY: 0}
        if _chooses_across_seeds(sweep, searches, list_combinations):
            given = normalize_input({key: value for key, value in typed.items() if key == VERSION_KEY}).get(VERSION_KEY)
            version = given if isinstance(given, int) else find_begun_version(folder, unknown=1)
            return {_SWEEP_KEY: 0} if version >= FIRST_SET_WITH_SHARED_TEST else {}
    return {}


def _chooses_across_seeds(
    sweep: Sweep, searches: Mapping[str, VariantSearch], list_combinations: Callable[[], Iterable[Combination]]
) -> bool:
    """Return whether the validation scores of one seed decide which runs of another seed count."""
    if any(search.tune for search in searches.values()):
        return True
    if sweep.halving is None and sweep.sampler == "random":
        return False
    return "seed" in sweep.random or len({repr(each.values.get("seed")) for each in list_combinations()}) > 1


def with_test_seed(values: Mapping[str, Any], chosen: Mapping[str, Any], seed: int | None) -> dict[str, Any]:
    """Return what a run sets in a file, with ``data.test_seed`` if its data have that key and do not give it."""
    if seed is None:
        return dict(chosen)
    merged = merge_values(_of_data(values), _of_data(chosen))
    data = normalize_input(merged).get("data") or {}
    if not isinstance(data, Mapping) or data.get("name") in _NAMES_WITHOUT_KEY:
        return dict(chosen)
    if flatten_keys(data).keys() & {"test_seed", "options.test_seed"}:
        return dict(chosen)
    if "options" in move_keys_to_options(CustomData, {"name": data.get("name"), "test_seed": seed}):
        return dict(chosen)  # the function has such a parameter, so it draws its test split itself
    return {**chosen, "data.test_seed": seed}


def _of_data(values: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in values.items() if key.partition(".")[0] == "data"}
