"""Whether whole numbers are classes or quantities. Tables, pairs and all other samples are judged alike."""

from typing import Any, Final

import numpy as np
import numpy.typing as npt

from structlearn.hpc.runtime.errors import ConfigError

MAX_UNCHECKED_CLASSES: Final = 20
"""Up to this many distinct numbers in a target are accepted as classes without further checks."""


def are_mostly_distinct(distinct: int, samples: int) -> bool:
    """Return whether a class would have fewer than two samples on average."""
    return 2 * distinct > samples


def look_like_quantities(values: npt.NDArray[Any], sizes: npt.NDArray[Any]) -> bool:
    """Return whether distinct whole numbers, with so many samples each, look like quantities.

    Numerous classes are usually numbered without gaps and have similar sizes. Scores, ages and counts have thin tails.
    """
    if len(values) <= MAX_UNCHECKED_CLASSES:
        return False
    in_a_row = values.min() in {0, 1} and len(values) >= 0.9 * (np.ptp(values) + 1)
    return bool(not in_a_row or sizes.max() > 10 * sizes.min())


def may_be_tokens(values: npt.NDArray[Any], largest_token: int) -> bool:
    """Return whether sorted targets may be tokens like the inputs, such as the next word."""
    return bool(0 <= values[0] <= values[-1] < 2 * largest_token)


def check_not_quantities(targets: npt.NDArray[Any], largest_token: int, what: str) -> None:
    """Raise ConfigError if targets that would be taken for classes, without being declared so, look like quantities."""
    values, sizes = np.unique(targets, return_counts=True)
    if look_like_quantities(values, sizes) and not may_be_tokens(values, largest_token):
        raise ConfigError(
            f"data.task: {what} are {len(values):,} whole numbers from {values[0]} to {values[-1]}, which may be "
            f"classes or quantities; set data.task: regression, or classification"
        )
