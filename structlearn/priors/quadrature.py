"""Integrals of positive functions over a half-line, at any scale, in logarithms, with a check that they are finite."""

from collections.abc import Callable
from math import inf, log
from typing import Any, Final

import numpy as np
from numpy.polynomial.legendre import leggauss
from numpy.typing import NDArray

type Function = Callable[[NDArray[Any]], NDArray[Any]]

Array = NDArray[np.floating[Any]]

NODES, WEIGHTS = leggauss(20)

MAX_LOG_X: Final = 345.0
"""The largest |ln x| that is evaluated: beyond it, x^2 leaves the range of float64."""

NEGLIGIBLE_LOG_RATIO: Final = 60.0
"""Values this far below the peak, in logarithms, are left out: 1e-26 of it."""

MIN_PEAK_WIDTH: Final = 2.0**-40
"""Minimum width of a peak relative to its position: a few thousand float64 steps."""

OVERFLOW_LOG_X: Final = 46.0
"""From this ln x on (x = 1e20) nan is taken for an overflow; the trend of the last number continues."""

GRID_STEP: Final = 0.1  # of the first grid, in ln x
BOUNDED_SUPPORT_LOG_X: Final = (
    60.0  # ln x: a function that is 0 from here on has been cut off, rather than run out of numbers
)

_GRID: Final = np.linspace(-MAX_LOG_X, MAX_LOG_X, round(2 * MAX_LOG_X / GRID_STEP) + 1)
_PEAK_OFFSETS: Final = np.linspace(-1, 1, 21)
"""Points at which a peak is refined, relative to the current search width."""


def log_integral(log_f: Function) -> float:
    """Return the logarithm of the integral of exp(log_f(x)) over x > 0; inf if it diverges.

    The function is first evaluated on a grid in t = ln x from -345 to 345. Then Gauss's rule is applied on panels that
    double in size away from 0 and from each peak, and are halved until nothing changes. So a peak may lie anywhere and
    be very narrow, and a kink costs some panels. Beyond both ends the function continues as the power of x that it is
    there.

    Args:
        log_f: Takes an array of x > 0; -inf is a weight of 0.
    """
    t = _GRID
    with np.errstate(all="ignore"):
        heights = np.array(log_f(np.exp(t)))
        heights[np.isnan(heights) & (t > OVERFLOW_LOG_X)] = -inf  # such as inf - inf
        log_integrand = heights + t
    if np.isnan(log_integrand).any():
        x = np.exp(t[np.isnan(log_integrand)][0])
        raise ValueError(f"the function to be integrated is no number at x = {x:.3g}; it must be one for all x > 0")
    if np.isneginf(log_integrand).all() or (top := float(log_integrand.max())) == -inf:
        return -inf
    if top == inf or not (_tail_converges(heights, t) and _tail_converges(heights[::-1], t[::-1])):
        return inf
    peaks = _find_peaks(log_f, t, log_integrand)
    with np.errstate(all="ignore"):
        tops = np.append(log_f(np.exp(peaks)) + peaks, top)
    highest = float(np.append(peaks, t[log_integrand.argmax()])[tops.argmax()])
    top = float(tops.max())
    matters = np.concatenate([t[log_integrand > top - NEGLIGIBLE_LOG_RATIO], peaks, [highest]])
    edges = _panel_edges(float(matters.min()) - GRID_STEP, float(matters.max()) + GRID_STEP, peaks)
    level = top - highest  # ln f at the peak
    with np.errstate(all="ignore"):
        beside = log_f(np.exp(highest) * (1 + MIN_PEAK_WIDTH * np.array([-1.0, 1.0]))) - level
        if (beside < -NEGLIGIBLE_LOG_RATIO).all():
            raise ValueError(
                f"the peak at x = {np.exp(highest):.6g} is too narrow: relative to x, below {MIN_PEAK_WIDTH:.1g}"
            )
        total = adaptive_integral(lambda x: np.exp(log_f(x) - level), edges)
        total += _tail_integral(log_integrand - level) + _tail_integral((log_integrand - level)[::-1])
    return level + log(total)


def adaptive_integral(f: Function, edges: Array, tolerance: float = 1e-13) -> float:
    """Integrate `f` over the panels between `edges` by Gauss's rule; panels are halved until nothing changes.

    Args:
        f: Takes an array of any shape.
        edges: Ascending.
        tolerance: Largest change by halving a panel, relative to the whole integral.
    """
    left, right = edges[:-1], edges[1:]
    whole, done = _gauss_rule(f, left, right), 0.0
    for _ in range(50):
        middle = (left + right) / 2
        first, second = _gauss_rule(f, left, middle), _gauss_rule(f, middle, right)
        halved = first + second
        rough = np.abs(halved - whole) > tolerance * abs(done + halved.sum())
        done += float(halved[~rough].sum())
        # If this many panels still change, the cause is the function's rounding noise.
        if not rough.any() or np.count_nonzero(rough) > 1024:
            return done + float(halved[rough].sum())
        left, right = np.concatenate([left[rough], middle[rough]]), np.concatenate([middle[rough], right[rough]])
        whole = np.concatenate([first[rough], second[rough]])
    return done + float(whole.sum())


def panel_nodes(edges: Array) -> tuple[Array, Array]:
    """Return the nodes and weights of Gauss's rule on the panels between `edges`, each in one row."""
    half = np.diff(edges)[:, None] / 2
    return (edges[:-1, None] + half * (1 + NODES)).ravel(), (half * WEIGHTS).ravel()


def _gauss_rule(f: Function, left: Array, right: Array) -> Array:
    """Return the integral over each panel."""
    half = (right - left)[:, None] / 2
    values: Array = (f(left[:, None] + half * (1 + NODES)) * half) @ WEIGHTS
    return values


def _tail_converges(heights: Array, t: Array) -> bool:
    """Return whether the integral of exp(heights + t) over t is finite towards the end of the arrays.

    It is if the integrand falls faster than 1 / |t| (Bertrand); this is judged between the last t with a value and half
    of it. An integrand in x that falls as x^-(1+s) is exp(-s t) in t: s below 0.004 is taken for 0.
    """
    last = int(np.flatnonzero(np.isfinite(heights))[-1])
    if t[last] * np.sign(t[-1]) < BOUNDED_SUPPORT_LOG_X:
        return True
    half = int(np.abs(t - t[last] / 2).argmin())
    # Each difference by itself: heights may be so large that t is lost in the sum.
    return bool(heights[half] - heights[last] + (t[half] - t[last]) > log(t[last] / t[half]))


def _tail_integral(log_integrand: Array) -> float:
    """Return the integral beyond the last t if the integrand keeps falling at the rate that it has there."""
    fall, last = float(log_integrand[-2] - log_integrand[-1]) / GRID_STEP, float(np.exp(log_integrand[-1]))
    return last / fall if last > 0 else 0.0


def _find_peaks(log_f: Function, t: Array, log_integrand: Array) -> Array:
    """Return the ln x of the peaks of the integrand in ln x; the highest first, negligible ones left out."""
    inner = log_integrand[1:-1]
    indices = 1 + np.flatnonzero((inner >= log_integrand[:-2]) & (inner > log_integrand[2:]))
    at = t[indices[np.argsort(-log_integrand[indices])][:64]]
    width, rows = GRID_STEP, np.arange(len(at))
    with np.errstate(all="ignore"):
        for _ in range(14):
            near = at[:, None] + width * _PEAK_OFFSETS
            at = near[rows, (log_f(np.exp(near)) + near).argmax(1)]
            width *= 0.15
        height = log_f(np.exp(at)) + at
    order = np.argsort(-height)
    kept: Array = at[order][height[order] >= height.max(initial=-inf) - NEGLIGIBLE_LOG_RATIO]
    return kept


def _panel_edges(low: float, high: float, peaks: Array) -> Array:
    """Return edges of panels between exp(low) and exp(high): octaves, and ever narrower panels around each peak."""
    octaves = np.exp(np.append(np.arange(low, high, log(2)), high))
    shares = 2.0 ** -np.arange(1, 45)
    shares = np.concatenate([-shares, [0.0], shares])
    around = (np.exp(peaks)[:, None] * (1 + shares)).ravel()
    inside = (around > octaves[0]) & (around < octaves[-1])
    edges: Array = np.unique(np.concatenate([octaves, around[inside]]))
    return edges
