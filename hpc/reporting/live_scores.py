"""The entries of ``status.json`` that show how a run is learning: its latest scores, and a short curve of each.

They let ``structlearn status`` show a whole sweep without opening any record. Their size does not grow with the run.
"""

import math
import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final

CURVE_POINTS: Final = 24
LIVE_SCORE_KEYS: Final = ("latest", "curves")
_LOSS_NAMES: Final = (r"train(ing)?.?loss", r"loss", r"train.*loss.*|loss.train.*")
_MONITOR_NAMES: Final = (r"e?val.*acc.*", r"e?val.*loss.*|loss.e?val.*", r"e?val.*", r"test.*")
"""Patterns for the names that scripts give to these scores, the most telling first."""
_NOT_SCORES: Final = frozenset({"epoch", "step", "seconds", "lr", "learning_rate"})


def live_scores(series: Mapping[str, Sequence[float]], monitor: str = "") -> dict[str, Any]:
    """Return the entries `latest` and `curves`. Both hold the training loss and then the monitored metric, by name.

    Values that are not finite become None, because JSON has no nan.

    Args:
        series: the values of each score in order, without gaps. A nan is a value, not a gap.
        monitor: the name of the metric to show beside the loss; empty: a validation score, or else any other.
    """
    names = [name for name, values in series.items() if len(values) and name not in _NOT_SCORES]
    loss = _first_match(_LOSS_NAMES, names)
    others = [name for name in names if name != loss]
    metric = monitor or _first_match((*_MONITOR_NAMES, r".*"), others)
    shown = [name for name in (loss, metric) if name in names]
    return {
        "latest": {name: finite_or_none(float(series[name][-1])) for name in shown},
        "curves": {name: shorten_curve(series[name], CURVE_POINTS) for name in shown},
    }


def shorten_curve(values: Sequence[float], points: int) -> list[float | None]:
    """Return the means of at most `points` equal stretches of `values`, to five digits; None where not finite."""
    count = min(points, len(values))
    stretches = (values[len(values) * index // count : len(values) * (index + 1) // count] for index in range(count))
    return [finite_or_none(float(f"{sum(stretch) / len(stretch):.5g}")) for stretch in stretches]


def _first_match(patterns: Sequence[str], names: Collection[str]) -> str | None:
    return next((name for pattern in patterns for name in names if re.fullmatch(pattern, name, re.IGNORECASE)), None)


def finite_or_none(value: float | None) -> float | None:
    """Return None in place of nan and infinity, which JSON does not have."""
    return value if value is not None and math.isfinite(value) else None
