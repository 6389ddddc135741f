"""Recommend an exchange strategy for each number of ranks."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Final

from structlearn.hpc.config.exchange_choice.candidates import recommend_exchange
from structlearn.hpc.config.exchange_choice.throughput_model import STEP_TIMES, Link, Workload

DEFAULT_RANK_COUNTS: Final = tuple(2**power for power in range(3, 13))
EXCHANGES: Final = STEP_TIMES
"""The strategies in order of preference: earlier ones keep the ranks' models closer together."""
COMPRESSIONS: Final = {
    "none": tuple(EXCHANGES),
    "bf16": tuple(EXCHANGES),
    "int8": ("persyn", "gossip"),
    "sign": ("persyn", "gossip"),
    "powersgd": ("sync",),
}
"""The strategies that have each compression."""
GOOD_ENOUGH_FRACTION: Final = 0.8
"""A strategy is preferred to later ones if it reaches this fraction of the best throughput."""
CAUTION: Final = (
    "Throughput is not accuracy: more ranks make a larger batch, and ranks that rarely synchronize drift apart. "
    "Compare the scores in a sweep."
)


@dataclass(frozen=True)
class ForecastRow:
    """The forecast for one number of ranks.

    Attributes:
        ranks: that number.
        speedup: the speedup of each strategy over a single rank, with the given tau and compression.
        take: the one of these to take.
        auto: the exchange that ``exchange.name: auto`` would choose, among all compressions and taus.
        auto_speedup: its speedup.
    """

    ranks: int
    speedup: dict[str, float]
    take: str
    auto: str
    auto_speedup: float


def compare_exchanges(work: Workload, link: Link, counts: Sequence[int] = DEFAULT_RANK_COUNTS) -> list[ForecastRow]:
    """Return a row for each number of ranks."""
    rows = []
    for ranks in counts:
        speedup = {
            name: ranks * work.step_s / step(workload_of(name, work), link, ranks) for name, step in EXCHANGES.items()
        }
        take = next(name for name, value in speedup.items() if value >= GOOD_ENOUGH_FRACTION * max(speedup.values()))
        auto = recommend_exchange(work, link, ranks).taken.candidate
        rows.append(
            ForecastRow(ranks, speedup, take, auto.label, ranks * work.step_s / auto.step_time(work, link, ranks))
        )
    return rows


def workload_of(name: str, work: Workload) -> Workload:
    """Return the workload of a strategy: without compression if it lacks the given one."""
    return work if name in COMPRESSIONS[work.compress] else replace(work, compress="none")


def describe_recommendation(rows: Sequence[ForecastRow]) -> str:
    """Return the recommendation as text: "sync on 8 to 32 ranks, persyn on 64 ranks"."""
    return _describe_ranges(rows, lambda row: row.take)


def describe_auto(rows: Sequence[ForecastRow]) -> str:
    """Return the choices of ``auto`` as text: "sync on 8 ranks, persyn (tau 1, compress sign) on 16 to 64 ranks"."""
    return _describe_ranges(rows, lambda row: row.auto)


def _describe_ranges(rows: Sequence[ForecastRow], exchange: Callable[[ForecastRow], str]) -> str:
    parts = []
    for name, group in groupby(rows, key=exchange):
        first, *others = (f"{row.ranks:,}" for row in group)
        parts.append(f"{name} on {' to '.join([first, *others[-1:]])} ranks")
    return ", ".join(parts)


def describe_workload(work: Workload) -> str:
    """Return the model size and the step time as text."""
    steps = f"steps of {1e3 * work.step_s:.4g} ms (spread {work.spread:.2g}) on a {'GPU' if work.gpu else 'CPU'}"
    slow = f", one rank {work.slowest:g} times as long" if work.slowest > 1 else ""
    return f"{work.parameters:,} parameters, {steps}{slow}"
