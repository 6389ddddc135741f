"""How often `paper --baseline` finds the true speed-up of made-up learning curves, and how often a false lead.

python -m benchmarks.methods.speedup_rule [--rounds 1000]

A round is one table. The baseline has the pace 1, and each evaluation has normal noise.
"""

import math
from dataclasses import dataclass

import numpy as np

from benchmarks.measure import make_parser, publish_table
from structlearn.analysis.compare.mean_estimates import estimate_mean
from structlearn.analysis.compare.speedups import CostCurve, compare_curves, log_speedups

SHAPES = {
    "rising": lambda x: 0.9 - 0.1 * x**-0.3,
    "plateau": lambda x: 0.9 - 0.4 * np.exp(-10 * x),
    "early plateau": lambda x: 0.9 - 0.4 * np.exp(-40 * x),
    "overfits": lambda x: 0.9 - 0.4 * np.exp(-20 * x) - 0.03 * x,
}


@dataclass(frozen=True)
class Case:
    """A shape and the method's pace. Pairs have the method's value, and then the baseline's."""

    shape: str
    pace: float
    noise: tuple[float, float] = (0.003, 0.003)
    evaluations: tuple[int, int] = (50, 50)


CASES = [
    Case("rising", 1, (0.001, 0.001)),
    Case("rising", 2, (0.001, 0.001)),
    Case("rising", 2, (0.005, 0.005)),
    Case("rising", 2, (0.001, 0.001), (10, 10)),
    Case("plateau", 1),
    Case("plateau", 2),
    Case("plateau", 1, evaluations=(100, 20)),
    Case("plateau", 1, (0.006, 0.003)),
    Case("early plateau", 0.5, (0.006, 0.003), (100, 100)),
    Case("overfits", 2),
    Case("overfits", 1, (0.006, 0.003)),
]


@dataclass(frozen=True)
class Outcome:
    """The share of the tables that have a number, its median, and the share whose whole interval is above 1."""

    with_number: float
    median: float
    above_one: float


def simulate(case: Case, seeds: int, tables: int) -> Outcome:
    """Draw the curves of some tables, and compare them."""
    rng = np.random.default_rng(0)

    def draw(pace: float, side: int) -> CostCurve:
        costs = np.arange(1, case.evaluations[side] + 1) / case.evaluations[side]
        scores = SHAPES[case.shape](pace * costs) + rng.normal(0, case.noise[side], len(costs))
        return CostCurve(costs, scores, scores.max())

    estimates = []
    for _ in range(tables):
        pairs = [compare_curves(seed, draw(case.pace, 0), draw(1, 1)) for seed in range(seeds)]
        logs = log_speedups([pair for pair in pairs if pair])
        if logs:
            estimates.append(estimate_mean([logs]))
    median = math.exp(np.median([estimate.mean for estimate in estimates]))
    return Outcome(len(estimates) / tables, median, sum(estimate.interval[0] > 0 for estimate in estimates) / tables)


def main() -> None:
    tables = make_parser(__doc__, rounds=1000).parse_args().rounds
    lines = [
        (
            f"Of {tables:,} tables, each cell has the share with a number, its median, and the share with an interval "
            f"wholly above 1. Pairs have the method's value, and then the baseline's."
        ),
        "",
        "| Curves | Noise | Evaluations | True speed-up | 3 seeds | 5 seeds |",
        "|---|---|---|---|---|---|",
    ]
    for case in CASES:
        cells = [case.shape, *(" / ".join(map(str, pair)) for pair in (case.noise, case.evaluations)), str(case.pace)]
        for seeds in (3, 5):
            found = simulate(case, seeds, tables)
            cells.append(f"{100 * found.with_number:.0f} %, {found.median:.2f}, {100 * found.above_one:.1f} %")
        lines.append(f"| {' | '.join(cells)} |")
    publish_table("speedup_rule", "Speed-ups of made-up learning curves", lines)


if __name__ == "__main__":
    main()
