"""Recommend an exchange strategy for each number of ranks."""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Final

from structlearn.jobs.forecast.throughput_model import (
    Link,
    Workload,
    gossip_step_time,
    persyn_step_time,
    sync_step_time,
)

DEFAULT_RANK_COUNTS: Final = tuple(2**power for power in range(3, 13))
EXCHANGES: Final = {"sync": sync_step_time, "persyn": persyn_step_time, "gossip": gossip_step_time}
"""The strategies in order of preference: earlier ones keep the ranks' models closer together."""
GOOD_ENOUGH_FRACTION: Final = 0.8
"""A strategy is preferred to later ones if it reaches this fraction of the best throughput."""
CAUTION: Final = (
    "Throughput is not accuracy: more ranks make a larger batch, and ranks that rarely synchronize drift apart. "
    "Compare the scores in a sweep."
)


@dataclass(frozen=True)
class ForecastRow:
    """The speedup of each strategy over a single rank at one rank count, and the recommended strategy (`take`)."""

    ranks: int
    speedup: dict[str, float]
    take: str


def compare_exchanges(work: Workload, link: Link, counts: Sequence[int] = DEFAULT_RANK_COUNTS) -> list[ForecastRow]:
    """Return a row for each number of ranks."""
    rows = []
    for ranks in counts:
        speedup = {name: ranks * work.step_s / step(work, link, ranks) for name, step in EXCHANGES.items()}
        take = next(name for name, value in speedup.items() if value >= GOOD_ENOUGH_FRACTION * max(speedup.values()))
        rows.append(ForecastRow(ranks, speedup, take))
    return rows


def describe_recommendation(rows: Sequence[ForecastRow]) -> str:
    """Return the recommendation as text: "sync on 8 to 32 ranks, persyn on 64 ranks"."""
    parts = []
    for name, group in groupby(rows, key=lambda row: row.take):
        first, *others = (f"{row.ranks:,}" for row in group)
        parts.append(f"{name} on {' to '.join([first, *others[-1:]])} ranks")
    return ", ".join(parts)


def describe_workload(work: Workload) -> str:
    """Return the model size and the step time as text."""
    steps = f"steps of {1e3 * work.step_s:.4g} ms (spread {work.spread:.2g}) on a {'GPU' if work.gpu else 'CPU'}"
    slow = f", one rank {work.slowest:g} times as long" if work.slowest > 1 else ""
    return f"{work.parameters:,} parameters, {steps}{slow}"
