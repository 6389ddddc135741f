"""Tell several named test sets, ``{"test": {"fine": ..., "viscous": ...}}``, from one test split of named arrays."""

import re
from collections.abc import Mapping
from contextlib import suppress
from itertools import permutations
from typing import Any

from structlearn.hpc.data.custom.arrays import is_array, is_array_pair
from structlearn.hpc.data.dataset import SET_PREFIX, PartName, SetPart
from structlearn.hpc.data.reading.rng import seeded_global_rngs
from structlearn.hpc.data.trees.stream import is_stream
from structlearn.hpc.runtime.errors import ConfigError


def are_named_sets(test: Any, train: Any) -> bool:
    """Return whether the part `test` is a dict of test sets.

    A dict is one split if it shares a key with a training sample, or if it has only arrays and such a sample is not
    just one array.
    """
    if not isinstance(test, Mapping) or not test:
        return False
    sample = _sample_form(train)
    if all(map(_is_one_array, test.values())):
        return _is_one_array(sample)
    return not isinstance(sample, Mapping) or set(sample).isdisjoint(test)


def _is_one_array(value: Any) -> bool:
    is_list_of_pairs = isinstance(value, list) and bool(value) and is_array_pair(value[0])
    return is_array(value) and not is_array_pair(value) and not is_list_of_pairs


def _sample_form(part: Any) -> Any:
    """Return a part's first sample, or its columns, which have the same form. A stream is not begun for that."""
    if not (isinstance(part, Mapping | tuple) or is_array(part) or is_stream(part)):
        with suppress(Exception), seeded_global_rngs(0):  # the reader says what is wrong with the part
            return part[0]
    return part


def name_sets(sets: Mapping[Any, Any], name: str) -> dict[PartName, Any]:
    """Return each test set as a part, with only letters, digits and underscores in its name. None is no set.

    Raises:
        ConfigError: a name is empty, or two sets would share a column.
    """
    names = {key: re.sub(r"\W+", "_", str(key)).strip("_") for key, part in sets.items() if part is not None}
    for key, own in names.items():
        if not own:
            raise ConfigError(f"{name} returned a test set named {key!r}; give it a name with a letter or a digit")
    for first, second in permutations(names, 2):
        if f"_on_{names[first]}".endswith(f"_on_{names[second]}"):
            raise ConfigError(
                f"{name} returned the test sets {first!r} and {second!r}, whose columns would both end in "
                f"_on_{names[second]}; rename one of them"
            )
    return {SetPart(SET_PREFIX + own): sets[key] for key, own in names.items()}
