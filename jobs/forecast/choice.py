"""Recommend an exchange strategy for each number of ranks."""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Final

from structlearn.jobs.forecast.model import Link, Work, gossip, persyn, sync

RANKS: Final = tuple(2**power for power in range(3, 13))
EXCHANGES: Final = {"sync": sync, "persyn": persyn, "gossip": gossip}
"""The strategies in order of preference: earlier ones keep the ranks' models closer together."""
NEAR: Final = 0.8
"""A strategy is preferred to later ones if it reaches this fraction of the best throughput."""
CAUTION: Final = (
    "Throughput is not accuracy: more ranks make a larger batch, and ranks that exchange seldom drift apart. "
    "Compare the scores in a sweep."
)


@dataclass(frozen=True)
class Row:
    """The speedup of each strategy over a single rank at one rank count, and the recommended strategy (`take`)."""

    ranks: int
    speedup: dict[str, float]
    take: str


def compared(work: Work, link: Link, counts: Sequence[int] = RANKS) -> list[Row]:
    """Return a row for each number of ranks."""
    rows = []
    for ranks in counts:
        speedup = {name: ranks * work.step_s / step(work, link, ranks) for name, step in EXCHANGES.items()}
        take = next(name for name, value in speedup.items() if value >= NEAR * max(speedup.values()))
        rows.append(Row(ranks, speedup, take))
    return rows


def answer(rows: Sequence[Row]) -> str:
    """Return the recommendation as text: "sync on 8 to 32 ranks, persyn on 64 ranks"."""
    parts = []
    for name, group in groupby(rows, key=lambda row: row.take):
        first, *others = (f"{row.ranks:,}" for row in group)
        parts.append(f"{name} on {' to '.join([first, *others[-1:]])} ranks")
    return ", ".join(parts)


def described(work: Work) -> str:
    """Return the model size and the step time as text."""
    steps = f"steps of {1e3 * work.step_s:.4g} ms (spread {work.spread:.2g}) on a {'GPU' if work.gpu else 'CPU'}"
    slow = f", one rank {work.slowest:g} times as long" if work.slowest > 1 else ""
    return f"{work.parameters:,} parameters, {steps}{slow}"
