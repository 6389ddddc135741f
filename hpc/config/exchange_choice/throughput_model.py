"""An analytical model of the step time under sync (all-reduce), async_mean, persyn (local SGD) and gossip.

A message costs the latency plus its size divided by the bandwidth. A rank sends one message at a time, and can receive
one at the same time. Step times are independent and normally distributed; expectations are computed, not sampled. Not
modeled: congested switches, evaluation, checkpoints. `benchmarks/distributed/forecast.py` compares the model with real
ranks, and measures MEAN_S, PEER_S and MEMORY_BANDWIDTH, which depend on the processor.

Sync's messages overlap with the backward pass at most. Those of compressed persyn, async_mean and gossip overlap with
the next steps, but encoding and decoding them takes time on the device.

An exchange's options come from the section that a run would have, through :meth:`Workload.with_exchange`.
"""

import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import pairwise
from statistics import NormalDist
from typing import Final

from structlearn.arguments.method_defaults import CODEC_BLOCK, CODEC_BLOCK_BYTES
from structlearn.hpc.config.batch_shares import shares_for, slowest_seconds
from structlearn.hpc.config.sections.exchange import HOST_BUCKET_MB, NCCL_BUCKET_MB, ExchangeConfig, Sync
from structlearn.methods.exchange import async_mean, gossip, local_sgd

# Copies of constants whose modules need torch. A test keeps them equal.
OWN_MESSAGE_BYTES: Final = 2**18
AGREE_EVERY: Final = 4
POLLING_FRACTION: Final = 0.004
BUSY_POLLING_FRACTION: Final = 0.04
RELAY_MIN_RANKS: Final = 32
RELAY_MAX_BYTES: Final = 2**15

MEAN_S: Final = 80e-6
"""Python overhead of an all-reduce in seconds, independent of the number of ranks."""
PEER_S: Final = 20e-6
"""Python overhead of an all-reduce per peer, in seconds: two sends, two receives and one addition."""
ROUND_S: Final = 120e-6
"""Python overhead of a relayed all-reduce for each doubling of the ranks, in seconds."""
ASYNC_ROUND_S: Final = 5e-3
ASYNC_PEER_S: Final = 0.2e-3
"""Seconds that the thread of async_mean needs for a round, and for each peer in it. These are estimates: it makes about
100 calls, and several for each peer, and may have to wait for the GIL after each.
"""
ASYNC_POLLING_STEPS: Final = 1 / 12
"""The steps for which a round of async_mean waits for polls: four times half of the interval between two."""
ASYNC_CODING_FACTOR: Final = 1.8
"""How many times as long async_mean computes for a round as persyn does with int8, on two CPU ranks."""
MEMORY_BANDWIDTH: Final = 10e9
"""Bytes per second that a rank copies, adds or mixes."""
TCP_BANDWIDTH: Final = 2e9
"""Bytes per second that one core can push through TCP. A slower link leaves the core time to train."""
GOSSIP_NOTICE_S: Final = 0.01
"""Seconds until the receiver's progress thread notices a gossip message; it sleeps for 5 to 35 ms at a time."""
BACKWARD_FRACTION: Final = 0.6
"""Fraction of a GPU step that the backward pass takes."""
CODEC_S: Final = {
    "sync bf16": 1.2e-9, "sync powersgd": 3.2e-9, "persyn bf16": 5.5e-9, "persyn int8": 6.7e-9, "persyn sign": 7.4e-9,
}  # fmt: skip
"""Seconds for each parameter that a CPU core computes in a compressed exchange, where a run has not measured them.

These are the results of `measure_codecs` for a large MLP, in CPU time on an AMD EPYC.
"""
GPU_CODEC_S: Final = {
    "sync bf16": 1e-11, "sync powersgd": 5e-11, "persyn bf16": 7e-11, "persyn int8": 7e-11, "persyn sign": 6e-11,
}  # fmt: skip
"""The same on a GPU. They are estimates: a round of signs moves about 100 bytes for each parameter, at 1.7 TB/s."""
COMPRESSED_ROUND_S: Final = 1e-3
"""Python overhead of a compressed round of persyn, gossip or async_mean, in seconds, however small the model is."""
POWERSGD_OVERLAP: Final = 0.6
"""The fraction of PowerSGD's transfer that can overlap with the backward pass."""
POWERSGD_RANK: Final = Sync.rank


@dataclass(frozen=True)
class Link:
    """A rank's connection to the others.

    Attributes:
        latency_s: the time of an empty message.
        bandwidth: bytes per second in each direction.
        allreduce_s: the time of an empty all-reduce, if the link was measured by all-reduces among all ranks. It and
            the bandwidth then include the ranks' own work, which the model otherwise adds.
        detours: the links of the strategies whose messages take another path than all-reduces, by their name.
    """

    latency_s: float
    bandwidth: float
    allreduce_s: float | None = None
    detours: Mapping[str, Link] = field(default_factory=dict)

    def for_strategy(self, name: str) -> Link:
        """Return the link that a strategy's messages take."""
        return self.detours.get(name, self)

    def seconds(self, size: float) -> float:
        """Return the transfer time of a message of `size` bytes."""
        return self.latency_s + size / self.bandwidth


@dataclass(frozen=True)
class Workload:
    """The training workload of each rank, and the options of the strategies. The defaults are an example.

    Attributes:
        parameters: the number of model parameters.
        step_s: the mean step time without communication.
        spread: the standard deviation of the step time divided by its mean.
        slowest: the mean step time of one straggler relative to that of the other ranks.
        layers: the number of tensors that are large enough for their own all-reduce in sync.
        gpu: whether training runs on a GPU, which leaves the core free to move messages.
        tau: steps between two averagings in persyn; gossip's rho is 1 / tau.
        bucket_mb: sync's largest message, in MiB; None: a run's default.
        compress: the strategy's compression; none: it sends float32.
        accumulate: the number of backward passes in a step.
        codec_s: measured seconds of encoding, decoding and error feedback in one exchange, by :func:`codec_key`.
        low_rank_size: the numbers that PowerSGD sends in a step; None: as for square layers of equal size.
        without_nccl: whether MPI or gloo adds the tensors of GPUs. By default, a run takes NCCL.
        rank_times: each rank's measured step time relative to `step_s`; empty: only the straggler's differs.
        balance: whether sync gives slow ranks fewer batches.
        payload: the number format of PowerSGD's factors.
        delay: steps until compressed persyn waits for a mean; None: tau.
    """

    parameters: int = 10_000_000
    step_s: float = 0.1
    spread: float = 0.05
    slowest: float = 1.0
    layers: int = 1
    gpu: bool = False
    tau: int = 10
    bucket_mb: float | None = None
    compress: str = "none"
    accumulate: int = 1
    codec_s: Mapping[str, float] = field(default_factory=dict)
    low_rank_size: int | None = None
    without_nccl: bool = False
    rank_times: tuple[float, ...] = ()
    balance: bool = False
    payload: str = Sync.payload
    delay: int | None = None

    def with_exchange(self, section: ExchangeConfig) -> Workload:
        """Return a copy with the options of a run's section ``exchange``."""
        if isinstance(section, Sync):
            return replace(self, compress=section.compress, payload=section.payload, balance=bool(section.balance))
        if isinstance(section, local_sgd):
            assert section.tau is not None
            return replace(self, compress=section.compress, tau=section.tau, delay=section.delay)
        if isinstance(section, gossip):
            return replace(self, compress=section.compress, tau=round(1 / section.rho))
        assert isinstance(section, async_mean)
        return replace(self, compress=section.compress)

    @property
    def uses_nccl(self) -> bool:
        """Whether NCCL carries the messages of sync and persyn."""
        return self.gpu and not self.without_nccl

    @property
    def largest_message_mb(self) -> float:
        """`bucket_mb`, or its default."""
        return self.bucket_mb or (NCCL_BUCKET_MB if self.uses_nccl else HOST_BUCKET_MB)

    @property
    def size(self) -> float:
        """The model's size in bytes, as it is sent."""
        if self.compress == "powersgd":
            numbers = self.low_rank_size or 2 * POWERSGD_RANK * math.sqrt(self.parameters * self.layers)
            return numbers * (4 if self.payload == "float32" else 2)
        return self.parameters * (4 if self.compress == "none" else CODEC_BLOCK_BYTES[self.compress] / CODEC_BLOCK)

    def coding_time(self, strategy: str) -> float:
        """Return the seconds that a strategy computes for one exchange because of the compression."""
        if self.compress == "none":
            return 0.0
        key = codec_key(strategy, self.compress)
        if key in self.codec_s:
            return self.codec_s[key]
        overhead_s = 0.0 if strategy == "sync" else COMPRESSED_ROUND_S
        return overhead_s + self.parameters * (GPU_CODEC_S if self.gpu else CODEC_S)[key]

    @property
    def allreduces_per_step(self) -> int:
        """The number of all-reduces in a sync step: those of the large gradients, and one for all small ones."""
        if self.compress == "powersgd":
            return 2  # one for each factor
        buckets = math.ceil(self.size / (self.largest_message_mb * 2**20))
        unpacked = 1 if self.uses_nccl else self.layers  # for NCCL, the large gradients are packed too
        return max(buckets, unpacked) + (self.size >= OWN_MESSAGE_BYTES)


def codec_key(strategy: str, compress: str) -> str:
    """Return the name of a compressed exchange's arithmetic. Those of gossip and async_mean follow from persyn's."""
    if strategy == "async_mean":
        return "persyn int8"
    return f"{'sync' if strategy == 'sync' else 'persyn'} {compress}"


def sync_step_time(work: Workload, link: Link, ranks: int) -> float:
    """Return the step time: the slowest rank's, plus one all-reduce per bucket. A GPU overlaps some with backward."""
    passes_s = balanced_time(work, ranks) if work.balance else slowest_rank_time(work, 1, ranks)
    training = passes_s + work.coding_time("sync")
    count, backward_s = work.allreduces_per_step, BACKWARD_FRACTION * work.step_s / work.accumulate
    one = allreduce_time(work.size / count, link, ranks, nccl=work.uses_nccl)
    if work.compress == "powersgd":
        return (
            training
            + count * one
            - min(POWERSGD_OVERLAP * allreduce_bytes(work.size, ranks) / link.bandwidth, backward_s)
        )
    return training + count * one - work.gpu * (count - 1) * min(one, backward_s / count)


def persyn_step_time(work: Workload, link: Link, ranks: int) -> float:
    """Return the step time: the waits for the slowest rank, plus an all-reduce of the weights every tau steps.

    Ranks also wait when they agree on whether to stop. That collective is non-blocking, but with more than two ranks it
    has several rounds, and MPI starts the later ones only when the ranks ask for the result.

    With compression, the all-reduce is in flight for `delay` steps, and only what it takes beyond them counts.
    """
    every = AGREE_EVERY if ranks > 2 else work.tau
    period = math.lcm(work.tau, every)
    meetings = sorted({*range(0, period + 1, work.tau), *range(0, period + 1, every)})
    stretches = Counter(end - start for start, end in pairwise(meetings))
    training = sum(count * slowest_rank_time(work, steps, ranks) for steps, count in stretches.items()) / period
    training += math.log2(ranks) * link.latency_s / AGREE_EVERY
    if work.compress == "none":
        transfer = allreduce_time(work.size, link, ranks, nccl=work.uses_nccl)
        return training + (transfer + 2 * work.size / MEMORY_BANDWIDTH) / work.tau
    transfer = direct_mean_time(work.size, link, ranks, nccl=work.uses_nccl)
    waiting = transfer - training * (work.tau if work.delay is None else min(work.delay, work.tau))
    carrying = 0.0 if work.gpu else 2 * _carrying_time(work, link)
    peers_s = 0.0 if work.uses_nccl else (ranks - 1) * PEER_S
    return training + (max(carrying, waiting) + MEAN_S + peers_s + work.coding_time("persyn")) / work.tau


def async_mean_step_time(work: Workload, link: Link, ranks: int) -> float:
    """Return the mean step time. No rank waits; each one encodes every step, as it does while rounds are short."""
    extra_s = ASYNC_CODING_FACTOR * work.coding_time("async_mean")
    if not work.gpu:
        extra_s += 2 * _carrying_time(work, link) + (ranks - 1) * PEER_S / round_steps(work, link, ranks)
    return _asynchronous_step_time(work, ranks, extra_s, BUSY_POLLING_FRACTION)


def round_steps(work: Workload, link: Link, ranks: int) -> float:
    """Return the steps that a round of async_mean takes: one until all ranks have joined, and then their messages.

    In experiments/methods/many_ranks, two messages of 0.1 steps give rounds of 1.2 steps, and two of 0.6 steps 2.2.
    """
    messages_s = direct_mean_time(work.size, link, ranks) + ASYNC_ROUND_S + (ranks - 1) * ASYNC_PEER_S
    copies_s = 2 * work.size / MEMORY_BANDWIDTH
    return 1 + ASYNC_POLLING_STEPS + (messages_s + copies_s) / work.step_s


def gossip_step_time(work: Workload, link: Link, ranks: int) -> float:
    """Return the mean step time. No rank waits; each one packs, mixes and polls."""
    carrying = 0.0 if work.gpu else _carrying_time(work, link)
    mixing = 2 * work.size / MEMORY_BANDWIDTH + work.coding_time("gossip")
    polling = POLLING_FRACTION if work.compress == "none" else max(POLLING_FRACTION, BUSY_POLLING_FRACTION / work.tau)
    return _asynchronous_step_time(work, ranks, push_rate(work, link) * (mixing + carrying), polling)


def _asynchronous_step_time(work: Workload, ranks: int, extra_s: float, polling: float) -> float:
    """Return the mean time of steps that take `extra_s` longer, beside a thread that polls for a fraction of a core."""
    steps = (ranks - 1) / (work.step_s + extra_s) + 1 / (work.slowest * work.step_s + extra_s)
    return ranks / steps if work.gpu else ranks / (steps * (1 - polling))


def _carrying_time(work: Workload, link: Link) -> float:
    """Return the time that a core spends on sending the model once."""
    return work.size / max(link.bandwidth, TCP_BANDWIDTH)


STEP_TIMES: Final = {
    "sync": sync_step_time,
    "persyn": persyn_step_time,
    "gossip": gossip_step_time,
    "async_mean": async_mean_step_time,
}
"""The model of each strategy, by its name."""


def ideal_step_time(work: Workload, ranks: int) -> float:
    """Return the mean step time if nothing were sent, and no rank waited for the straggler."""
    return work.step_s * ranks / (ranks - 1 + 1 / work.slowest)


def push_rate(work: Workload, link: Link) -> float:
    """Return the fraction of steps after which gossip pushes. A rank skips pushes while its last one is in flight."""
    flight_steps = (GOSSIP_NOTICE_S + link.seconds(work.size)) / work.step_s
    skipped = max(0.0, flight_steps - 0.5)  # steps vary, so on average it arrives in the middle of one
    if work.compress == "none":
        return 1 / (work.tau + skipped)
    return 1 / max(work.tau, 1 + skipped)  # it saves up for its next message meanwhile


def allreduce_time(size: float, link: Link, ranks: int, *, nccl: bool = False) -> float:
    """Return the time of an all-reduce of `size` bytes. NCCL's is taken to go up and down a tree.

    Over MPI, few ranks send to each other directly. More ranks relay small chunks, so each doubling adds a round, in
    which half of the chunks move. The two ways are taken to cost the same where a run changes between them, which is
    the aim of its limits. On a given link, either may be faster there.
    """
    if link.allreduce_s is not None:
        return direct_mean_time(size, link, ranks)
    if nccl:
        return MEAN_S + 2 * math.log2(ranks) * link.latency_s + allreduce_bytes(size, ranks) / link.bandwidth
    direct_ranks = min(ranks, fewest_relaying_ranks(size))
    doubling_s = ROUND_S + 2 * link.latency_s + size / 2 / link.bandwidth
    return direct_mean_time(size, link, direct_ranks) + math.log2(ranks / direct_ranks) * doubling_s


def fewest_relaying_ranks(size: float) -> float:
    """Return the number of ranks from which an all-reduce of `size` bytes over MPI is relayed, without rounding."""
    ranks = float(RELAY_MIN_RANKS)
    for _ in range(8):  # each iteration leaves less than a third of the error
        ranks = max(RELAY_MIN_RANKS, size * math.log2(ranks) / RELAY_MAX_BYTES)
    return ranks


def direct_mean_time(size: float, link: Link, ranks: float, *, nccl: bool = False) -> float:
    """Return the time of a mean in which each rank sends two messages to every other. Compressed means always do."""
    if link.allreduce_s is not None:
        return link.allreduce_s + allreduce_bytes(size, ranks) / link.bandwidth
    host_s = 0.0 if nccl else (ranks - 1) * PEER_S + size / MEMORY_BANDWIDTH
    return MEAN_S + host_s + 2 * (ranks - 1) * link.seconds(size / ranks)


def allreduce_bytes(size: float, ranks: float) -> float:
    """Return the bytes that each rank sends in an all-reduce of `size` bytes."""
    return 2 * size * (ranks - 1) / ranks


def balanced_time(work: Workload, ranks: int) -> float:
    """Return the expected time until every rank has completed its share of a step's batches."""
    batches = ranks * work.accumulate
    if work.rank_times:
        longest = slowest_seconds(work.rank_times, shares_for(work.rank_times, batches))
    else:  # the same for one straggler, without a loop over millions of batches
        exact_share = max(1.0, batches / (1 + (ranks - 1) * work.slowest))
        longest = min(
            max(share * work.slowest, math.ceil((batches - share) / (ranks - 1)))
            for share in (math.floor(exact_share), math.ceil(exact_share))
        )
    noise_s = slowest_rank_time(replace(work, slowest=1.0), 1, ranks) - work.step_s
    return min(work.step_s * longest / work.accumulate + noise_s, slowest_rank_time(work, 1, ranks))


def slowest_rank_time(work: Workload, steps: int, ranks: int) -> float:
    """Return the expected time until the slowest rank has completed `steps` steps."""
    deviation, behind = work.spread * math.sqrt(steps), (work.slowest - 1) * steps
    return work.step_s * (
        steps + behind + (deviation * _expected_maximum(ranks, behind / deviation) if deviation else 0.0)
    )


@cache
def _expected_maximum(count: int, lead: float) -> float:
    """Return the expected maximum of normal variables of variance 1: one of mean 0, the others of mean -lead."""
    cdf, width, reach = NormalDist().cdf, 0.05, 200
    points = ((index + 0.5) * width for index in range(-reach, reach))
    return width * (reach - sum(cdf(x) * cdf(x + lead) ** (count - 1) for x in points))
