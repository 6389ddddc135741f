"""Errors of the report's "which key matters" on simulated random searches, whose true shares are known.

    python -m benchmarks.sweeps.key_shares [--searches 100] [--forest]

Each search draws the keys a, b and c uniformly from [0, 1]; c has no effect. A setting's score is the mean of three
seeds with Gaussian noise, and NaN if one of them diverges. The true share of a key is the first-order Sobol index of
the score's rank, computed from 400,000 settings. With --forest, the shares are instead the main effects of
scikit-learn's random forest, as in functional ANOVA. All draws are seeded.
"""

import argparse
from collections.abc import Callable
from typing import Final

import numpy as np
import pandas as pd

from benchmarks.measure import publish_section
from structlearn.analysis.compare.search_results import SearchResults

SIZES: Final = (20, 40, 81, 200)
SEEDS: Final = 3
TRUTH_SETTINGS: Final = 400_000
CATEGORICAL: Final = "cliff, categorical b"


def diverging(value: np.ndarray, edge: float = 0.8) -> np.ndarray:
    """Return the value below the edge, and NaN above it."""
    return np.where(value < edge, value, np.nan)


CASES: Final[dict[str, tuple[Callable[[np.ndarray, np.ndarray], np.ndarray], float]]] = {
    "smooth": (lambda a, b: 4 * a + 8 * (b - 0.5) ** 2, 0.8),
    "cliff to chance": (lambda a, b: np.where(a < 0.8, 0.5 + 0.4 * a + 0.05 * b, 0.1), 0.02),
    "cliff to NaN": (lambda a, b: diverging(a) + 0.3 * b, 0.1),
    "cliff, much noise": (lambda a, b: np.where(a < 0.8, a, 0) + 0.5 * b, 0.5),
    CATEGORICAL: (lambda a, b: np.where(a < 0.8, a, 0) + np.array([0, 0.1, 0.5])[(3 * b).astype(int)], 0.15),
    "cliff that moves with b": (lambda a, b: diverging((a + 0.4 * b) / 1.2), 0.1),
    "interaction": (lambda a, b: a + 4 * (a - 0.5) * (b - 0.5), 0.15),
}
"""The mean score as a function of a and b, and the standard deviation of one seed."""


def simulate(case: str, size: int, rng: np.random.Generator) -> tuple[np.ndarray, np.ndarray]:
    """Return the keys, (3, size), and the scores of one search."""
    function, noise = CASES[case]
    keys = rng.random((3, size))
    return keys, function(*keys[:2]) + rng.normal(0, noise, (SEEDS, size)).mean(axis=0)


def ranked(scores: np.ndarray) -> np.ndarray:
    """Return the ranks of scores, with NaN last."""
    return pd.Series(scores).rank(ascending=False, na_option="bottom").to_numpy()


def true_shares(case: str) -> np.ndarray:
    """Return the variance of the mean rank in 300 bins of each key, over the variance of all ranks."""
    keys, scores = simulate(case, TRUTH_SETTINGS, np.random.default_rng(0))
    ranks = pd.Series(ranked(scores))
    return np.array([ranks.groupby((300 * key).astype(int)).transform("mean").var() / ranks.var() for key in keys])


def reported(case: str, keys: np.ndarray, scores: np.ndarray) -> pd.DataFrame:
    """Return the report's table for a search, in the order a, b, c."""
    settings = pd.DataFrame(keys.T, columns=list("abc"))
    if case == CATEGORICAL:
        settings["b"] = np.array(list("xyz"))[(3 * keys[1]).astype(int)]
    return SearchResults(settings, scores, "valid_accuracy", None).effects.sort_values("key")


def forest(_case: str, keys: np.ndarray, scores: np.ndarray) -> pd.DataFrame:
    """Return the variance of a random forest's partial dependence on each key, over the variance of the ranks."""
    from sklearn.ensemble import RandomForestRegressor
    from sklearn.inspection import partial_dependence

    ranks = ranked(scores)
    model = RandomForestRegressor(32, random_state=0).fit(keys.T, ranks)
    curves = [partial_dependence(model, keys.T, [key], percentiles=(0, 1))["average"] for key in range(3)]
    return pd.DataFrame({"share": np.array([curve.var() for curve in curves]) / ranks.var(), "verdict": ""})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--searches", type=int, default=100, help="of each case and size")
    parser.add_argument("--forest", action="store_true")
    arguments = parser.parse_args()
    estimate = forest if arguments.forest else reported
    lines = [
        f"{arguments.searches} simulated searches a row.",
        "",
        (
            "| case | settings | true share of a, % | mean estimate | mean absolute error | a is first, % | "
            "c `matters`, % | a is `little`, % |"
        ),
        "|" + "---|" * 8,
    ]
    for number, case in enumerate(CASES):
        truth = true_shares(case)[0]
        for size in SIZES:
            rng = np.random.default_rng([1, number, size])
            tables = [estimate(case, *simulate(case, size, rng)) for _ in range(arguments.searches)]
            shares, verdicts = (np.array([table[name] for table in tables]) for name in ("share", "verdict"))
            rates = (shares.argmax(axis=1) == 0, verdicts[:, 2] == "matters", verdicts[:, 0] == "little")
            cells = [f"{100 * np.mean(each):.0f}" for each in (truth, shares[:, 0], abs(shares[:, 0] - truth), *rates)]
            lines.append(f"| {case} | {size} | {' | '.join(cells)} |")
            print(lines[-1], flush=True)
    source = "a random forest" if arguments.forest else "the report's `effects`"
    publish_section("key_shares", f"Error of the leading key's share in {source}", lines)


if __name__ == "__main__":
    main()
