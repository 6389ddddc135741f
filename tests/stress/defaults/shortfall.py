"""Which choices lose more than the aim allows, by the results that there are, and longer runs of these."""

from collections.abc import Iterator
from itertools import product
from pathlib import Path
from typing import Final

import pandas as pd
from cases import DATA, PARTS, PLAIN, Case, merged

NEAR: Final = 3.0
"""Points of test accuracy that a run may lose."""
PRUNED: Final = 5.0
"""The same with a choice of `pruning`."""
LONGER: Final = 4
"""Factor on the epochs of the longer runs."""
JUDGED: Final = tuple(product(("alone", "together"), DATA))
"""Parts and data sets whose runs are compared with those of the defaults."""


def read(path: Path) -> pd.DataFrame:
    """Return the runs of a file that were not refused, with accuracies in percent."""
    found = pd.read_csv(path)
    found = found[found.refused.isna()]
    return found.assign(valid=100 * found.valid_accuracy, test=100 * found.test_accuracy)


def distances(runs: pd.DataFrame) -> pd.DataFrame:
    """Return for each name its mean test accuracy `minus` that of the defaults, and whether it falls `short`."""
    means = runs.groupby("name").test.mean()
    minus = (means.drop(PLAIN) - means[PLAIN]).sort_values()
    return pd.DataFrame(
        {"minus": minus, "short": -minus > [PRUNED if "pruning" in name else NEAR for name in minus.index]}
    )


def longer(results: Path) -> Iterator[Case]:
    """Yield longer runs of what fell short, and of the defaults, to distinguish slow learning from a lasting loss."""
    for part, data in JUDGED:
        short = set(distances(read(results / f"{part}-{data}.csv")).query("short").index)
        for case in PARTS[f"{part}-{data}"]():
            if case.seed == 0 and case.name in {PLAIN, *short}:
                yield case._replace(values=merged(case.values, {"epochs": LONGER * DATA[data]["epochs"]}))
