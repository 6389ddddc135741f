"""Recommend an exchange strategy for each number of ranks."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Any, Final

from structlearn.hpc.config.exchange_choice.candidates import build_section, recommend_exchange
from structlearn.hpc.config.exchange_choice.throughput_model import STEP_TIMES, Link, Workload, round_steps

DEFAULT_RANK_COUNTS: Final = tuple(2**power for power in range(3, 13))
EXCHANGES: Final = STEP_TIMES
COMPRESSIONS: Final = {
    "none": ("sync", "persyn", "gossip"),
    "bf16": ("sync", "persyn", "gossip"),
    "int8": ("persyn", "gossip", "async_mean"),
    "int4": ("async_mean",),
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
        speedup: the speedup of each strategy over a single rank. With accumulation, `balance` is that of balanced sync.
        take: the first of sync, persyn and gossip that is nearly as fast as the best of them. Only the JSON has it.
        auto: the exchange that ``exchange.name: auto`` would choose, among all compressions and taus.
        auto_speedup: its speedup.
        auto_exchange: its section ``exchange``.
        auto_reason: why it is chosen.
        round_steps: the steps that a round of async_mean takes.
    """

    ranks: int
    speedup: dict[str, float]
    take: str
    auto: str
    auto_speedup: float
    auto_exchange: dict[str, Any]
    auto_reason: str
    round_steps: float


def compare_exchanges(
    work: Workload, link: Link, counts: Sequence[int] = DEFAULT_RANK_COUNTS, given: Mapping[str, Any] | None = None
) -> list[ForecastRow]:
    """Return a row for each number of ranks. ``given`` has the strategies' options, as in :func:`workload_of`."""
    workloads = {name: workload_of(name, work, given) for name in EXCHANGES}
    auto_work = replace(work, bucket_mb=None)  # auto has no options
    rows = []
    for ranks in counts:
        alone_s = ranks * work.step_s
        speedup = {name: alone_s / step(workloads[name], link, ranks) for name, step in EXCHANGES.items()}
        if work.accumulate > 1:
            speedup["balance"] = alone_s / EXCHANGES["sync"](replace(workloads["sync"], balance=True), link, ranks)
        recommended = recommend_exchange(auto_work, link, ranks)
        auto = recommended.taken.candidate
        row = ForecastRow(
            ranks=ranks,
            speedup=speedup,
            take=_first_good_enough(speedup),
            auto=auto.label,
            auto_speedup=alone_s / auto.step_time(auto_work, link, ranks),
            auto_exchange={"name": auto.name, **auto.options},
            auto_reason=recommended.reason,
            round_steps=round_steps(workloads["async_mean"], link, ranks),
        )
        rows.append(row)
    return rows


def _first_good_enough(speedup: Mapping[str, float]) -> str:
    names = ("sync", "persyn", "gossip")
    best = max(speedup[name] for name in names)
    return next(name for name in names if speedup[name] >= GOOD_ENOUGH_FRACTION * best)


def workload_of(name: str, work: Workload, given: Mapping[str, Any] | None = None) -> Workload:
    """Return the workload of a run that names a strategy, and those of the given options that this strategy has.

    Args:
        name: the strategy.
        work: the model and its step.
        given: `tau` and `compress`, as far as they are given; None: those of ``work``. The rest are a run's defaults.
    """
    if given is None:
        given = {"tau": work.tau, "compress": work.compress}
    section: dict[str, Any] = {"name": name}
    if "compress" in given and name in COMPRESSIONS[given["compress"]]:
        section["compress"] = given["compress"]
    if "tau" in given and name == "persyn":
        section["tau"] = given["tau"]
    if "tau" in given and name == "gossip":
        section["rho"] = 1 / given["tau"]
    return work.with_exchange(build_section(section))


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
    batches = f", accumulate {work.accumulate}" if work.accumulate > 1 else ""
    return f"{work.parameters:,} parameters, {steps}{slow}{batches}"
