"""Scores that count the units of pruned models: by layer, in all, and summed over the epochs."""

from collections.abc import Sequence
from typing import Final

import pandas as pd

WIDTHS: Final = "widths"
"""The score that stands for the widths of all layers."""
UNIT_COUNTS: Final = ("units", "unit_epochs")
_LAYER_PREFIX: Final = "width of "


def add_unit_counts(runs: pd.DataFrame, structure: pd.DataFrame) -> pd.DataFrame:
    """Return the runs with the widths and `units` of their selected models, and with `unit_epochs`.

    Only runs that prune record their widths. A value that a script has logged under one of these names stays.
    """
    selected = structure[structure["epoch"] == structure["run"].map(runs.set_index("run")["answer_epoch"])]
    if selected.empty:
        return runs
    counts = {
        "units": selected.groupby("run")["width"].sum(),
        "unit_epochs": structure[structure["epoch"] > 0].groupby("run")["width"].sum(),
    }
    for layer, rows in selected.groupby("layer", sort=False):
        counts[f"{_LAYER_PREFIX}{layer}"] = rows.set_index("run")["width"]
    return runs.join(pd.DataFrame({name: values for name, values in counts.items() if name not in runs}), on="run")


def expand_widths(scores: Sequence[str], known: Sequence[str]) -> list[str]:
    """Return the scores with each layer's width in place of `WIDTHS`, if the `known` scores have any."""
    layers = [name for name in known if name.startswith(_LAYER_PREFIX)]
    expanded = []
    for score in scores:
        expanded += layers if score == WIDTHS and layers else [score]
    return list(dict.fromkeys(expanded))
