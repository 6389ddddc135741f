"""The numbers in the cells of a paper's tables."""

import math
from typing import Final

import numpy as np
import pandas as pd

from structlearn.analysis import formatting, grouping
from structlearn.analysis.digits import format_difference, hides_difference

MAX_DECIMALS: Final = 6
_MAX_WRITTEN_OUT: Final = 1e9
_SMALL_ERROR: Final = 0.01
"""Below this, an error keeps two digits even where its column has too few decimals for them."""


def least_decimals_of(runs: pd.DataFrame, score: str) -> int:
    """Return the decimals that a score has at least. Papers on language models give three of a loss."""
    has_tokens = runs.filter(["tokens", grouping.TOKENS_COLUMN]).notna().any(axis=None)
    return 3 if has_tokens and score.lower().endswith("loss") else 0


def format_means(
    summary: pd.DataFrame,
    factor: float,
    direction: str,
    *,
    is_count: bool,
    rivals: "pd.Series[bool] | None" = None,
    least_decimals: int = 0,
) -> tuple[list[str], list[int]]:
    """Format the `mean` and `std` of each row, and return the bold rows, which are the best of the `rivals`.

    Means that look equal are all bold, unless no row is worse.
    """
    means, spreads = factor * summary["mean"].to_numpy(), factor * summary["std"].to_numpy()
    style = number_style(means, spreads, is_count=is_count, least_decimals=least_decimals)
    styles = [style if is_count else _own_style(mean, style, is_error=direction == "min") for mean in means]
    cells = []
    for mean, spread, own in zip(means, spreads, styles, strict=True):
        text = formatting.MISSING if math.isnan(mean) else format(mean, f"z{own}")
        if math.isfinite(spread) and (spread or not is_count):
            text += f" ± {spread:{own}}"
        cells.append(text.replace("-", "−"))
    shown = pd.Series([float(format(mean, own).replace(",", "")) for mean, own in zip(means, styles, strict=True)])
    if rivals is not None:
        shown = shown.where(rivals.to_numpy())
    bold = []
    if direction and grouping.differs(shown.dropna()):
        bold = np.flatnonzero(shown == shown.agg(direction)).tolist()
    return cells, bold


def _own_style(mean: float, style: str, *, is_error: bool) -> str:
    """Return a column's format, or scientific notation for a mean that is orders of magnitude from the others."""
    if not style.endswith("f"):
        return style
    has_two_digits = len(format(abs(mean), style).lstrip("0.")) >= 2
    is_lost = is_error and 0 < mean < _SMALL_ERROR and not has_two_digits
    return ".2e" if is_lost or abs(mean) >= _MAX_WRITTEN_OUT else style


def format_differences(values: np.ndarray, least_decimals: int = 0) -> list[list[str]]:
    """Format the difference, the lower limit and the upper limit of each row of `values`, with their signs."""
    widths = values[:, 2] - values[:, 0]
    decimals = max(_decimals_for(np.nanmax(abs(values), axis=1), 2), _decimals_for(widths, 1), least_decimals)
    style = _separating_style(values[:, 0], widths / 2, decimals)
    return [format_difference(row, style) for row in values]


def number_style(means: np.ndarray, spreads: np.ndarray, *, is_count: bool, least_decimals: int = 0) -> str:
    """Return one format for a column: three digits of its typical mean, and at least one of its typical spread.

    It has more digits if it needs them to tell two rows apart.
    """
    decimals = max(_decimals_for(means, 3), least_decimals)
    if not is_count:
        decimals = max(decimals, _decimals_for(spreads, 1))
    return _separating_style(means, spreads, decimals)


def _separating_style(means: np.ndarray, spreads: np.ndarray, least_decimals: int) -> str:
    fixed = [f",.{decimals}f" for decimals in range(least_decimals, MAX_DECIMALS + 1)]
    if _typical_size(means) >= _MAX_WRITTEN_OUT:
        fixed = []
    for style in [*fixed, ".2e", ".3e", ".4e"]:
        if not hides_difference([format(mean, f"z{style}") for mean in means], means, spreads):
            return style
    return ".5e"


def _decimals_for(values: np.ndarray, digits: int) -> int:
    typical = _typical_size(values)
    return max(0, digits - 1 - math.floor(math.log10(typical))) if typical else 0


def _typical_size(values: np.ndarray) -> float:
    """Return the median size of the finite values other than 0; 0 if there are none."""
    sizes = np.abs(values[np.isfinite(values) & (values != 0)])
    return float(np.quantile(sizes, 0.5, method="lower")) if len(sizes) else 0.0
