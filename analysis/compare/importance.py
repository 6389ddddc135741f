"""Hyperparameter importance: the share of a score's variance over a search that each key explains by itself.

The estimand is the first-order Sobol index, Var(E[score | key]) / Var(score), for keys that are drawn independently.
The score is fitted by least squares as a sum of one function for each key: a constant for each value, or a polynomial
in the rank of a number, so that its scale does not matter, with a breakpoint wherever the score clearly jumps or bends.
A key's share is the adjusted R² that it adds to the other keys that improve the fit.

The jackknife's margin decides the verdict, but is not given as an interval: with cliffs and interactions it covers the
truth far less often than its nominal 95 %. ``benchmarks/sweeps/key_shares.py`` measures the errors of
shares and verdicts.

Rejected in place of this segmented regression: scikit-learn's random forest, which shrinks a cliff's share in a small
search: with 20 settings from 92 % to 53 %, where this gives 90 %. It errs less where keys interact (``--forest`` of
that benchmark).
"""

import json
import math
import re
from itertools import zip_longest
from typing import Any, Final

import numpy as np
import pandas as pd
from numpy.typing import ArrayLike

from structlearn.analysis.grouping import is_missing, is_number, row_identities
from structlearn.analysis.seed_statistics import t_critical_value
from structlearn.arguments.figure_table import MIN_SPARE_SETTINGS

MAX_CATEGORICAL_VALUES: Final = 5
"""Maximum number of distinct values for which a numeric key is treated as categorical."""
_NEGLIGIBLE_SHARE: Final = 0.05
_BREAKPOINT_LEVELS: Final = (0.5, 0.01, 0.01, 0.01)
"""Significance levels of the first and of further breakpoints. A missed cliff costs more than one needless breakpoint,
but several of these would fit interactions and noise."""
_MAX_COEFFICIENTS: Final = 50  # of one key at most

MIN_SEGMENT: Final = 2
"""Fewest settings on either side of a breakpoint."""
_MIN_DEGREES_OF_FREEDOM: Final = 6


def varying_factors(values: pd.DataFrame) -> pd.DataFrame:
    """Return the columns that vary, as input for `key_importance`.

    Lists of numbers with many distinct values become one column per entry. Keys that always change together are merged.
    """
    columns: dict[str, list[Any]] = {}
    for name, column in values.items():
        present = {value for value in map(str, column) if value not in ("nan", "None")}
        if len(present) > MAX_CATEGORICAL_VALUES and all(
            re.fullmatch(r"\[[-+.e\d]+(, [-+.e\d]+)*\]", each) for each in present
        ):
            lists: list[list[Any]] = [json.loads(each) if isinstance(each, str) else [] for each in column]
            entries = list(zip_longest(*lists, fillvalue=math.nan))
            for index, entry in enumerate(entries, 1):
                columns[f"{name} {index}" if len(entries) > 1 else str(name)] = list(entry)
        else:
            columns[str(name)] = column.tolist()
    alike: dict[bytes, list[str]] = {}
    for name, entries_of_key in columns.items():
        codes = _numeric_ranks(entries_of_key) if is_continuous(entries_of_key) else _category_codes(entries_of_key)
        if codes.any():
            alike.setdefault(codes.tobytes(), []).append(name)
    return pd.DataFrame({" & ".join(same): columns[same[0]] for same in alike.values()}, dtype=object)


def is_continuous(values: list[Any]) -> bool:
    """Return whether a key has too many distinct numbers to be treated as categorical."""
    return len(set(filter(is_number, values))) > MAX_CATEGORICAL_VALUES


def key_importance(values: pd.DataFrame, score: ArrayLike) -> pd.DataFrame:
    """Return one row per key, most important first: its `share` of the variance, and a `verdict`.

    The columns `low` and `high` are NaN: there is no interval.

    Args:
        values: One column per key and one row per setting; NaN where a setting lacks the key.
        score: The finite score of each setting.
    """
    scores, names = np.asarray(score, dtype="float64"), list(values.columns)
    found = _variance_shares(values, scores) if names else {}
    # The same draws at each point of a grid are no new evidence about the drawn keys: each draw counts once.
    drawn = [name for name in names if not _is_crossed(values, name)]
    if drawn != names and scores.var() > 0 and any(is_continuous(values[name].tolist()) for name in drawn):
        _, first, draws = np.unique(
            _category_codes(row_identities(values, drawn)), return_index=True, return_inverse=True
        )
        means = np.bincount(draws, scores) / np.bincount(draws)
        scale = means[draws].var() / scores.var()
        for name, (share, verdict) in _variance_shares(values[drawn].iloc[first], means).items():
            found[name] = (scale * share, verdict)
    rows = [(name, np.clip(share, 0, 1), math.nan, math.nan, verdict) for name, (share, verdict) in found.items()]
    table = pd.DataFrame(rows, columns=["key", "share", "low", "high", "verdict"])
    return table.sort_values("share", ascending=False, kind="stable", ignore_index=True)


def _is_crossed(values: pd.DataFrame, name: str) -> bool:
    """Return whether the values of the other keys are repeated for those of this one, as in a grid."""
    others = [other for other in values.columns if other != name]
    return bool(others) and 1.5 * len(set(row_identities(values, others))) <= len(values)


def _variance_shares(values: pd.DataFrame, scores: np.ndarray) -> dict[str, tuple[float, str]]:
    """Return the share of each key, and the verdict."""
    count = len(scores)
    degree = int(np.clip(count // (5 * values.shape[1]), 2, 8))
    bases = {name: _key_basis(values[name].tolist(), degree) for name in values.columns}
    found = dict.fromkeys(bases, (math.nan, "too few settings"))
    bases = {name: basis for name, basis in bases.items() if basis.shape[1] <= min(count / 2, _MAX_COEFFICIENTS)}
    total, rank = _residual_variances([], scores)[0], _residual_variances(list(bases.values()), scores)[1]
    if count - rank < MIN_SPARE_SETTINGS or total.min() <= 1e-12 * total[0] or not np.ptp(scores):
        return found
    tied = {
        name for name in bases if _residual_variances([bases[key] for key in bases if key != name], scores)[1] == rank
    }
    bases = _with_breakpoints(bases, values, scores)
    useful = _forward_select(bases, scores)
    for name, key_basis in bases.items():
        others = [bases[other] for other in useful if other != name]
        (without, _), (full, fitted) = (
            _residual_variances(others, scores),
            _residual_variances([*others, key_basis], scores),
        )
        shares = (without - full) / total
        half = t_critical_value(count - fitted) * math.sqrt((count - 1) * shares[1:].var())
        verdict = (
            "little" if max(shares[0], 0) + half < _NEGLIGIBLE_SHARE else "matters" if shares[0] > half else "unclear"
        )
        found[name] = (math.nan, "tied to other keys") if name in tied else (shares[0], verdict)
    return found


def _with_breakpoints(bases: dict[str, np.ndarray], values: pd.DataFrame, scores: np.ndarray) -> dict[str, np.ndarray]:
    """Add the significant breakpoints to the keys' basis functions, the most significant first."""
    ranks = {name: _numeric_ranks(key_values) for name in bases if is_continuous(key_values := values[name].tolist())}
    for level in _BREAKPOINT_LEVELS if ranks else ():
        span = _orthonormal_span(list(bases.values()), len(scores))
        residuals = scores - span @ (span.T @ scores)
        if residuals.var() <= 1e-12 * scores.var():
            break
        found = {name: best_breakpoint(key_values, span, residuals) for name, key_values in ranks.items()}
        name = min(found, key=lambda key: found[key][0])
        log_p, columns = found[name]
        if log_p > math.log(level / len(ranks)):
            break
        bases = bases | {name: np.column_stack([bases[name], _center_columns(columns, ranks[name] > 0)])}
    return bases


def _forward_select(bases: dict[str, np.ndarray], scores: np.ndarray) -> list[str]:
    """Return the keys chosen by forward selection under the BIC. Irrelevant keys would widen all margins."""

    def bic_score(names: list[str]) -> float:
        variances, rank = _residual_variances([bases[name] for name in names], scores)
        return len(scores) * math.log(variances[0] + 1e-12 * scores.var()) + rank * math.log(len(scores))

    chosen: list[str] = []
    for _ in bases:
        chosen = min([chosen, *([*chosen, name] for name in bases if name not in chosen)], key=bic_score)
    return chosen


def _residual_variances(bases: list[np.ndarray], scores: np.ndarray) -> tuple[np.ndarray, int]:
    """Return the residual variance of a fit to all rows, then of each fit without one row; and the fit's rank."""
    left = _orthonormal_span(bases, len(scores))
    count, rank = left.shape
    squares, free = (scores - left @ (left.T @ scores)) ** 2, 1 - (left**2).sum(axis=1)
    counts = free > 1e-9  # any other row has a coefficient to itself
    sums = squares.sum() - np.append(0, squares / np.where(counts, free, 1))
    return sums / np.maximum(count - rank - np.append(0, counts), 1), rank


def _orthonormal_span(bases: list[np.ndarray], count: int) -> np.ndarray:
    """Return orthonormal columns that span a constant and the given columns."""
    left, singular, _ = np.linalg.svd(np.column_stack([np.ones(count), *bases]), full_matrices=False)
    span: np.ndarray = left[:, singular > 1e-9 * singular[0]]
    return span


def _key_basis(values: list[Any], degree: int) -> np.ndarray:
    """Return the basis functions of one key as columns.

    They are centered, and zero where the key is missing, so that a method's own keys do not absorb the method's effect.
    """
    present = np.array([not is_missing(value) for value in values])
    smooth = np.array([is_number(value) for value in values]) & is_continuous(values)
    codes = _category_codes(values)
    columns = [codes == code for code in np.unique(codes[present & ~smooth])[: _MAX_COEFFICIENTS + 1]]
    if smooth.any():
        positions = 2 * _numeric_ranks(values) / (smooth.sum() + 1) - 1
        columns += list(np.polynomial.legendre.legvander(positions, degree).T[1:] * smooth)
    basis = np.column_stack(columns).astype("float64")
    centred = _center_columns(basis, present)
    return centred if centred.any() else basis  # one value, or none: whether a setting has the key


def _center_columns(columns: np.ndarray, present: np.ndarray) -> np.ndarray:
    centred: np.ndarray = (columns - columns[present].mean(axis=0)) * present[:, None]
    return centred


def _numeric_ranks(values: list[Any]) -> np.ndarray:
    """Return the rank of each number, from 1; 0 for other values."""
    return pd.Series([value if is_number(value) else math.nan for value in values]).rank().fillna(0).to_numpy()


def _category_codes(values: list[Any]) -> np.ndarray:
    return pd.factorize(pd.Series(list(map(repr, values))))[0]


def best_breakpoint(ranks: np.ndarray, span: np.ndarray, residuals: np.ndarray) -> tuple[float, np.ndarray]:
    """Find the rank above which a separate level and slope improve a least-squares fit most.

    All positions are tried at once, by cumulative sums, in time proportional to the size of `span`.

    Args:
        ranks: The rank of each setting's value of the key, from 1; 0 where the setting has no such number.
        span: Orthonormal columns that span the fit so far, (settings, coefficients).
        residuals: The residuals of that fit.

    Returns:
        The logarithm of the F test's p-value, times the number of positions (Bonferroni), and the two columns to add
        to the fit, (settings, 2). The logarithm is infinite if there is no room for a breakpoint.
    """
    order = np.argsort(-ranks, kind="stable")[: np.count_nonzero(ranks)]
    position = ranks / ranks.max()
    above = np.arange(1, len(order))
    allowed = (np.diff(ranks[order]) < 0) & (np.minimum(above, len(order) - above) >= MIN_SEGMENT)
    freedom = len(ranks) - span.shape[1] - 2
    if freedom < _MIN_DEGREES_OF_FREEDOM or not allowed.any():
        return math.inf, np.empty((len(ranks), 0))
    # Products of each candidate's level (1 above the cut) and slope (position - 1 there) with all that is needed.
    offset = position[order, None] - 1
    columns = np.column_stack([span[order], residuals[order], np.ones(len(order)), offset])
    level, slope = (np.cumsum(each, axis=0)[:-1][allowed] for each in (columns, offset * columns))
    level_norm = _zero_to_infinity(level[:, -2] - (level[:, :-3] ** 2).sum(axis=1))
    overlap = level[:, -1] - (level[:, :-3] * slope[:, :-3]).sum(axis=1)
    slope_norm = _zero_to_infinity(slope[:, -1] - (slope[:, :-3] ** 2).sum(axis=1) - overlap**2 / level_norm)
    gains = level[:, -3] ** 2 / level_norm + (slope[:, -3] - level[:, -3] * overlap / level_norm) ** 2 / slope_norm
    best = gains.argmax()
    remaining = max(1 - gains[best] / (residuals @ residuals), 1e-15)
    step = ranks >= ranks[order[:-1]][allowed][best]
    return freedom / 2 * math.log(remaining) + math.log(len(gains)), np.column_stack([step, step * position])


def _zero_to_infinity(norms: np.ndarray) -> np.ndarray:
    """Return squared norms, infinite for columns that the fit has already, so that these gain nothing."""
    return np.where(norms > 1e-9, norms, np.inf)
