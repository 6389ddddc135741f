"""The problems of `benchmarks.sweeps.climb`: tables of real trainings, and made-up landscapes."""

import csv
import functools
import itertools
import math
import random
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from structlearn.jobs.sweep.climb import Outcome, Score

Values = dict[str, Any]
STEPLAW_STARTS = tuple(itertools.product((0.0003, 0.001, 0.003), (32, 128, 512)))
DIGITS_SEEDS, DIGITS_STEPS = 10, 150


@dataclass(frozen=True)
class Problem:
    """What a search is given, and how its winner is judged.

    Attributes:
        tune: the options of each key, as in a sweep file.
        ranges: the lowest and highest value of each key, for the searches that need them.
        outcome: the result of a trial.
        regret: how much worse a winner is than the best values.
    """

    tune: dict[str, dict[str, float]]
    ranges: dict[str, tuple[float, float]]
    outcome: Callable[[Values], Outcome]
    regret: Callable[[Values], float]


def steplaw_problems(path: Path) -> list[Problem]:
    """Return each grid of Li et al. (2025) with nine starts. Regret is in percent of the grid's best loss."""
    grids: dict[tuple[str, str], dict[tuple[float, int], float]] = defaultdict(dict)
    with path.open(newline="") as file:
        for row in csv.DictReader(file):
            grids[row["N"], row["D"]][float(row["lr"]), int(row["bs"])] = float(row["smooth loss"])
    return [_steplaw_problem(grid, start) for grid in grids.values() for start in STEPLAW_STARTS]


def _steplaw_problem(grid: dict[tuple[float, int], float], start: tuple[float, int]) -> Problem:
    logarithms = {(math.log(rate), math.log(batch)): loss for (rate, batch), loss in grid.items()}
    best = min(grid.values())

    def loss(values: Values) -> float:
        wanted = math.log(values["lr"]), math.log(values["batch_size"])
        return logarithms[min(logarithms, key=lambda point: math.dist(point, wanted))]

    tune, ranges = {}, {}
    for key, first, column in zip(("lr", "batch_size"), start, zip(*grid, strict=True), strict=True):
        low, high = ranges[key] = min(column), max(column)
        tune[key] = {"start": min(max(first, low), high), "min": low, "max": high}
    return Problem(tune, ranges, lambda values: Score(loss(values)), lambda values: 100 * (loss(values) / best - 1))


def landscape_problem(
    seed: int, keys: int, *, offset: float = 1, noise: float = 0, coupling: float = 0, knows_chance: bool = True
) -> Problem:
    """Return a bowl in the logarithms, which levels off at chance and diverges at 2 to 8 times the best first key.

    The error rate is 0.1 at best and 0.9 at chance. Regret is in points of it, without the noise.

    Args:
        seed: draws the best values, the widths, the cliff and the noise.
        keys: their number. Each starts up to 8 times above or below its best value.
        offset: multiplies the start of the first key.
        noise: the standard deviation of a trial's error rate.
        coupling: from 0 to 1; the first two keys form a diagonal valley.
        knows_chance: whether a trial at chance is marked as such, which that of a script is not.
    """
    generator = random.Random(seed)
    names = [f"key{index}" for index in range(keys)]
    best = {name: 1e-3 * 2 ** generator.uniform(-3, 3) for name in names}
    widths = [generator.uniform(3, 5)] + [generator.uniform(4, 10) for _ in names[1:]]
    cliff, coupling = generator.uniform(1, 3), coupling * generator.choice((-1, 1))

    def error(values: Values) -> float:
        octaves = [math.log2(values[name] / best[name]) for name in names]
        if octaves[0] > cliff:
            return math.inf
        scaled = [octave / width for octave, width in zip(octaves, widths, strict=True)]
        distance = sum(part**2 for part in scaled) + 2 * coupling * math.prod(scaled[:2])
        return 0.9 - 0.8 * math.exp(-distance)

    def outcome(values: Values) -> Outcome:
        seen = error(values) + random.Random(f"{seed} {sorted(values.items())}").gauss(0, noise)
        if not math.isfinite(seen):
            return "diverged"
        return Score(seen, at_chance=knows_chance and seen > 0.88, is_judged=knows_chance)

    tune = {name: {"start": 1e-3} for name in names} | {names[0]: {"start": 1e-3 * offset}}
    ranges = dict.fromkeys(names, (1e-5, 1e-1))
    return Problem(tune, ranges, outcome, lambda values: 100 * (min(error(values), 0.9) - 0.1))


LANDSCAPES: dict[str, dict[str, Any]] = {
    "one key": {"keys": 1},
    "two keys": {"keys": 2},
    "two keys, noise": {"keys": 2, "noise": 0.005},
    "the same, 100 times too high": {"keys": 2, "noise": 0.005, "offset": 100},
    "the same, 1,000 times too low": {"keys": 2, "noise": 0.005, "offset": 0.001},
    "the same, chance not marked": {"keys": 2, "noise": 0.005, "offset": 0.001, "knows_chance": False},
    "two correlated keys": {"keys": 2, "coupling": 0.9},
    "three keys, noise": {"keys": 3, "noise": 0.005},
    "four keys, two correlated, noise": {"keys": 4, "noise": 0.005, "coupling": 0.7},
}


@functools.cache
def train_digits(rate: float, momentum: float, seed: int) -> Outcome:
    """Train an MLP with 32 hidden units for 150 steps of SGD, and return its validation error and loss."""
    images, labels = _digits()
    generator = np.random.default_rng(seed)
    weights = [generator.normal(0, 0.17, (64, 32)), np.zeros(32), generator.normal(0, 0.17, (32, 10)), np.zeros(10)]
    velocities = [np.zeros_like(weight) for weight in weights]

    def forward(rows: Any) -> tuple[Any, Any]:
        hidden = np.maximum(images[rows] @ weights[0] + weights[1], 0)
        logits = hidden @ weights[2] + weights[3]
        logits -= logits.max(1, keepdims=True)
        return hidden, logits - np.log(np.exp(logits).sum(1, keepdims=True))

    with np.errstate(all="ignore"):
        for rows in generator.integers(0, 1200, (DIGITS_STEPS, 32)):
            hidden, log_probabilities = forward(rows)
            outer = (np.exp(log_probabilities) - np.eye(10)[labels[rows]]) / len(rows)
            inner = outer @ weights[2].T * (hidden > 0)
            gradients = [images[rows].T @ inner, inner.sum(0), hidden.T @ outer, outer.sum(0)]
            for weight, velocity, gradient in zip(weights, velocities, gradients, strict=True):
                velocity[:] = momentum * velocity + gradient
                weight[:] -= rate * velocity
        _, log_probabilities = forward(slice(1200, None))
    loss = float(-np.take_along_axis(log_probabilities, labels[1200:, None], 1).mean())
    error = float((log_probabilities.argmax(1) != labels[1200:]).mean())
    return Score(error, loss, at_chance=error > 0.87) if math.isfinite(loss) else "diverged"


@functools.cache
def _digits() -> tuple[Any, Any]:
    from sklearn.datasets import load_digits

    images, labels = load_digits(return_X_y=True)
    order = random.Random(0).sample(range(len(labels)), len(labels))
    return images[order] / 16, labels[order]


def digits_problems(start: float) -> list[Problem]:
    """Return a search for each seed. Regret is the winner's error in percent, over three fresh seeds."""

    def fresh_error(values: Values) -> float:
        results = [train_digits(values["lr"], values["momentum"], seed) for seed in (100, 101, 102)]
        return 100 * sum(result.value if isinstance(result, Score) else 0.9 for result in results) / len(results)

    def trial(seed: int, values: Values) -> Outcome:
        return train_digits(values["lr"], values["momentum"], seed)

    tune = {"lr": {"start": start}, "momentum": {"start": 0.9}}
    ranges = {"lr": (1e-3, 10.0), "momentum": (0.2, 0.99)}
    return [Problem(tune, ranges, functools.partial(trial, seed), fresh_error) for seed in range(DIGITS_SEEDS)]
