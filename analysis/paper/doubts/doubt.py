"""A reason to doubt a comparison, as data."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING, Final

from structlearn.analysis.what_ran import list_names

if TYPE_CHECKING:
    from collections.abc import Collection

    import pandas as pd

FINAL_SCORE: Final = "any final score"
PACE: Final = "any cost to a score"
"""These two stand beside the names of single scores and costs in `Doubt.measures`."""
_MAX_VALUES: Final = 4  # that a sentence lists


class Kind(Enum):
    """The kinds of doubt. A value is what a caption says if it has no room for a sentence."""

    TASKS = "mixed tasks"
    EDGE = "edge winners"
    UNFINISHED_SEARCH = "unfinished search"
    TUNING = "unequal tuning"
    BATCH = "unequal batches"
    PASSES = "extra passes"
    RANKS = "unequal ranks"
    TEACHER = "a teacher"
    FIRST_TRAINING = "a first training"
    ESTIMATE = "estimated costs"
    COMPUTE = "FLOPs are 3 × the forward pass's"
    COUNTING = "unlike costs"
    DEVICES = "different devices"
    SCORES = "unlike scores"


@dataclass(frozen=True)
class Doubt:
    """A reason why a row may seem better than it is.

    Attributes:
        kind: What it is about.
        text: The whole sentence.
        brief: A short one, without its full stop. A caption adds the `rows`.
        column: The label of the column in which it holds, if it favors some rows.
        rows: The rows that it is about.
        favored: The rows that it favors over the `harmed` ones. If there are none, it may favor any row.
        harmed: See `favored`.
        measures: The scores and costs in which it favors them.
    """

    kind: Kind
    text: str
    brief: str
    column: str = ""
    rows: Collection[str] = ()
    favored: frozenset[str] = frozenset()
    harmed: frozenset[str] = frozenset()
    measures: frozenset[str] = frozenset({FINAL_SCORE, PACE})


def doubt_for(kind: Kind, topic: str, column: str, has_it: pd.Series[bool], measures: Collection[str]) -> list[Doubt]:
    """Return a doubt that favors the rows which have something; none if all or no rows have it."""
    favored, harmed = has_it.index[has_it].tolist(), has_it.index[~has_it].tolist()
    if not favored or not harmed:
        return []
    text = f"{topic}{in_column(column)}: {list_names(favored, len(favored))}."
    return [Doubt(kind, text, topic, column, favored, frozenset(favored), frozenset(harmed), frozenset(measures))]


def in_column(column: str) -> str:
    """Return the words that name a column after a noun; nothing for the only one."""
    return f" in the column {column}" if column else ""


def list_amounts(amounts: pd.Series[float]) -> str:
    """List the amount of each row, or else the least and the most."""
    rows = {amount: found.index.tolist() for amount, found in amounts.groupby(amounts.round())}
    if len(rows) > _MAX_VALUES:
        return f"from {amounts.min():,.0f} to {amounts.max():,.0f}"
    return ", ".join(f"{amount:,.0f} ({list_names(names)})" for amount, names in rows.items())
