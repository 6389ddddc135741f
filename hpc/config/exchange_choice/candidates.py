"""The exchanges among which ``auto`` chooses, and the rule by which it does."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache
from typing import Any, Final

from pydantic import TypeAdapter

from structlearn.hpc.config.exchange_choice.throughput_model import (
    POWERSGD_RANK,
    STEP_TIMES,
    Link,
    Workload,
    direct_mean_time,
    ideal_step_time,
    push_rate,
    round_steps,
    slowest_rank_time,
)
from structlearn.hpc.config.sections.exchange import ExchangeConfig, Gossip, PerSyn, Sync
from structlearn.methods.exchange import async_mean

MAX_COST: Final = 0.1
"""The time that an exchange may add to a step, as a fraction of the step."""
MAX_BALANCE_COST: Final = 0.25 + MAX_COST
"""Up to this cost, balanced sync is preferred to the exchanges that learn less. Whole batches rarely divide evenly.

In experiments/methods/many_ranks, a quarter more samples did not bring async_mean to tuned all-reduce's accuracy.
"""
MAX_TAU: Final = 128
"""The most steps between two exchanges."""
HALF_GAIN_TAU: Final = 10
"""The tau at which an exchange keeps half of the gain that it has with a tau of 1."""
DELAY_MARGIN: Final = 2.0
"""A compressed mean gets this many times its expected time to arrive: it moves only during backward passes."""
RANKS_EXPONENT: Final = 0.75
MAX_USEFUL_RANKS: Final = 8
"""To reach a loss, one rank needs `ranks ** RANKS_EXPONENT` times the steps of sync, up to this many ranks."""
MIN_SLOWDOWN: Final = 1.5
"""A rank counts as slow from this factor on. Equal cores of a shared machine differ by less for seconds at a time."""
MAX_ROUND_STEPS: Final = 1.5
"""The longest round with which async_mean is chosen.

On 16 simulated ranks, the CNN of experiments/methods/many_ranks keeps 84 % of tuned all-reduce's gain with rounds of
1.2 steps, and 59 % with rounds of 2.2. With those slow messages, it keeps 82 % under persyn, and 65 % under gossip.
"""
FEW_RANKS: Final = 4
"""Up to this many equally fast ranks, persyn keeps about as much of the gain as async_mean, and is deterministic."""
BALANCE_ADVICE: Final = (
    "sync with balance would give a slow rank less work at no cost in accuracy, but needs accumulate of 2 or more"
)


@dataclass(frozen=True)
class Candidate:
    """An exchange that may be chosen.

    Attributes:
        name: the strategy.
        compress: its compression.
        gain: the share that it keeps, with a tau of 1, of what sync gains over one rank in the same steps.
        taus: the values of `tau` with which it is tried.
        tau: steps between two exchanges; gossip's rho is 1 / tau.
        delay: steps until compressed persyn applies a mean; None: tau.
        replaces: it is tried only in runs that forbid this compression.
        balance: whether sync gives slow ranks fewer batches.
    """

    name: str
    compress: str = "none"
    gain: float = 1.0
    taus: range = range(1, 2)
    tau: int = 1
    delay: int | None = None
    replaces: str = ""
    balance: bool = False

    @property
    def options(self) -> dict[str, Any]:
        """The keys of the section ``exchange`` that it sets, without the name."""
        by_name: dict[str, dict[str, Any]] = {"persyn": {"tau": self.tau}, "gossip": {"rho": round(1 / self.tau, 4)}}
        options = by_name.get(self.name, {}) | ({} if self.compress == "none" else {"compress": self.compress})
        options |= {} if self.delay is None else {"delay": self.delay}
        options |= {"balance": True} if self.balance else {}
        return options | ({"rank": POWERSGD_RANK, "payload": "bfloat16"} if self.compress == "powersgd" else {})

    @property
    def label(self) -> str:
        """The exchange in words: "persyn (tau 2, compress sign)"."""
        options = ", ".join(f"{key} {value}".lower() for key, value in self.options.items())
        return f"{self.name} ({options})" if options else self.name

    def section(self) -> ExchangeConfig:
        """Return the section ``exchange`` that names it."""
        return build_section({"name": self.name, **self.options})

    def relative_steps(self, ranks: int) -> float:
        """Return an estimate of the steps that it needs to reach a loss, relative to those of sync."""
        gain = self.gain / (1 + (self.tau - 1) / (HALF_GAIN_TAU - 1))
        return float(min(ranks, MAX_USEFUL_RANKS) ** (RANKS_EXPONENT * (1 - gain)))

    def step_time(self, work: Workload, link: Link, ranks: int) -> float:
        """Return the expected time of a step with it."""
        work = work.with_exchange(self.section())
        return STEP_TIMES[self.name](work, link.for_strategy(self.name), ranks)


CANDIDATES: Final = (
    Candidate("sync"),
    Candidate("sync", balance=True),
    Candidate("sync", "bf16", gain=0.99),
    Candidate("sync", "bf16", gain=0.99, balance=True),
    Candidate("async_mean", "int4", gain=0.93),
    Candidate("persyn", "int8", gain=0.92),
    Candidate("persyn", "sign", gain=0.9, taus=range(1, 9)),
    Candidate("sync", "powersgd", gain=0.57),
    Candidate("persyn", "sign", gain=0.9, taus=range(9, MAX_TAU + 1)),
    Candidate("persyn", "int8", gain=0.92, taus=range(2, MAX_TAU + 1), replaces="sign"),
    Candidate("gossip", "int8", gain=0.75),
    Candidate("gossip", "sign", gain=0.73, taus=range(1, MAX_TAU + 1)),
)
"""The candidates, the most exact first."""


def build_section(values: dict[str, Any]) -> ExchangeConfig:
    """Return the section of a candidate, given its name and keys. Raises ValueError if one is not valid."""
    return _section_adapter(values["name"]).validate_python(values)


@cache
def _section_adapter(name: str) -> TypeAdapter[ExchangeConfig]:
    kinds: dict[str, Any] = {"sync": Sync, "async_mean": async_mean, "persyn": PerSyn, "gossip": Gossip}
    return TypeAdapter(kinds[name])


@dataclass(frozen=True)
class Estimate:
    """A candidate with one tau, and its cost: the time that it adds to a step, as a fraction of the step."""

    candidate: Candidate
    cost: float


@dataclass(frozen=True)
class Recommendation:
    """The exchange to take, with the others that explain it.

    Attributes:
        taken: the exchange.
        most_exact: the first candidate.
        first_fit: the first one that costs less than MAX_COST; None if none does.
        notes: why more exact candidates were not tried, as phrases.
    """

    taken: Estimate
    most_exact: Estimate
    first_fit: Estimate | None
    notes: tuple[str, ...] = ()

    @property
    def reason(self) -> str:
        """Why it is taken, as a phrase."""
        return "; ".join([self._describe_costs(), *self.notes])

    def _describe_costs(self) -> str:
        taken, first, limit = self.taken, self.most_exact, _percent(MAX_COST)
        adds = f"it adds {_percent(taken.cost)} to a step"
        if taken != first:
            adds += f", {first.candidate.label} {_percent(first.cost)}"
        if self.first_fit is None:
            return f"{adds}; none stays under {limit}, and this one should learn fastest"
        if self.first_fit != taken:
            return f"{adds}; {self.first_fit.candidate.label} stays under {limit}, but should learn more slowly"
        return adds if taken == first else f"{adds}; it is the most exact that stays under {limit}"


def _percent(fraction: float) -> str:
    return f"{100 * fraction:,.0f} %" if fraction >= 0.01 else "less than 1 %"


def recommend_exchange(
    work: Workload, link: Link, ranks: int, candidates: Sequence[Candidate] = CANDIDATES, final_fraction: float = 1.0
) -> Recommendation:
    """Return the most exact candidate that adds less than MAX_COST to a step.

    A more exact one is taken in its place if that is expected to reach a loss sooner: saving a few percent of a step is
    not worth exchanging much less. If none is cheap enough, all are compared in this way.

    Args:
        work: the model and its step. Its ``spread`` is left out: a few steps at the start of a run cannot measure it.
        link: the connection between the ranks.
        ranks: their number, at least 2.
        candidates: those that are allowed, the most exact first. With `accumulate` 1, balance is only advised.
        final_fraction: the fraction of the model that a budget leaves. The bytes and the step shrink together, so the
            latency weighs more in the end. A candidate has the higher of its costs before and after.
    """
    work = replace(work, spread=0.0)
    if work.slowest < MIN_SLOWDOWN:
        work = replace(work, slowest=1.0, rank_times=())
    stages = [work] if final_fraction >= 1 else [work, _shrink(work, final_fraction)]
    candidates = _suited_to_ranks(candidates, work, ranks)
    notes = []
    if work.accumulate == 1 and any(each.balance for each in candidates):
        candidates = [each for each in candidates if not each.balance]
        notes.append(BALANCE_ADVICE)
    round_length = _longest_round(candidates, stages, link, ranks)
    if round_length > MAX_ROUND_STEPS:
        candidates = [each for each in candidates if each.name != "async_mean"] or candidates
    tried: list[Estimate] = []
    for candidate in _with_each_tau(candidates, work, link, ranks):
        cost = max(candidate.step_time(each, link, ranks) / ideal_step_time(each, ranks) - 1 for each in stages)
        tried.append(Estimate(candidate, cost))
        if cost < MAX_COST:
            break
    first_fit = tried[-1] if tried[-1].cost < MAX_COST else None
    if any(each.candidate.balance and each.cost < MAX_BALANCE_COST for each in tried):
        tried = [each for each in tried if each.candidate.name == "sync"]
    soonest = min(tried, key=lambda each: (1 + each.cost) * each.candidate.relative_steps(ranks))
    if round_length > MAX_ROUND_STEPS and soonest.candidate.name != "sync":
        notes.append(f"a round of async_mean would take {round_length:,.1f} steps, which is too long")
    return Recommendation(soonest, tried[0], first_fit, tuple(notes))


def _suited_to_ranks(candidates: Sequence[Candidate], work: Workload, ranks: int) -> list[Candidate]:
    """Leave out needless replacements and, among equally fast ranks, what only helps with slow ones."""
    if waiting_cost(work, ranks) <= MAX_COST and not all(each.section().is_asynchronous for each in candidates):
        needless = {"gossip", "async_mean"} if ranks <= FEW_RANKS else {"gossip"}
        candidates = [each for each in candidates if each.name not in needless and not each.balance]
    return [each for each in candidates if all(each.replaces != other.compress for other in candidates)]


def _longest_round(candidates: Sequence[Candidate], stages: Sequence[Workload], link: Link, ranks: int) -> float:
    """Return the steps of a round of async_mean in its worst stage; 0 if it is no candidate."""
    for candidate in candidates:
        if candidate.name == "async_mean":
            section, own_link = candidate.section(), link.for_strategy(candidate.name)
            return max(round_steps(stage.with_exchange(section), own_link, ranks) for stage in stages)
    return 0.0


def waiting_cost(work: Workload, ranks: int) -> float:
    """Return what waiting for the slowest rank adds to the mean step, as a fraction of it."""
    return slowest_rank_time(work, 1, ranks) / ideal_step_time(work, ranks) - 1


def _with_each_tau(candidates: Sequence[Candidate], work: Workload, link: Link, ranks: int) -> Iterator[Candidate]:
    """Yield the candidates with each of their taus.

    Gossip skips pushes instead of waiting for a slow link, so it would always seem cheap. A rho is therefore left out
    if more than half of its pushes would be skipped, unless it is the last candidate's lowest.
    """
    for candidate in candidates:
        own_link = link.for_strategy(candidate.name)
        for tau in candidate.taus:
            is_last = candidate is candidates[-1] and tau == candidate.taus[-1]
            sent = tau * push_rate(replace(work, tau=tau, compress=candidate.compress), own_link)
            if candidate.name != "gossip" or sent >= 0.5 or is_last:
                yield _with_shortest_delay(replace(candidate, tau=tau), work, own_link, ranks)


def _with_shortest_delay(candidate: Candidate, work: Workload, link: Link, ranks: int) -> Candidate:
    """Return a candidate that applies its compressed mean once that has arrived. A stale one teaches less."""
    if candidate.name != "persyn" or candidate.compress == "none":
        return candidate
    transfer = direct_mean_time(replace(work, compress=candidate.compress).size, link, ranks, nccl=work.uses_nccl)
    delay = max(1, math.ceil(DELAY_MARGIN * transfer / work.step_s))
    return replace(candidate, delay=delay) if delay < candidate.tau else candidate


def _shrink(work: Workload, fraction: float) -> Workload:
    """Return the workload of a model that was pruned to a fraction of its size."""
    return replace(
        work,
        parameters=round(work.parameters * fraction),
        step_s=work.step_s * fraction,
        layers=max(1, round(work.layers * fraction)),
        codec_s={name: seconds * fraction for name, seconds in work.codec_s.items()},
        low_rank_size=work.low_rank_size and round(work.low_rank_size * fraction**0.5),
    )
