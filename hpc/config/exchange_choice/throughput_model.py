"""An analytical model of the step time under sync (all-reduce), persyn (local SGD) and gossip, for any rank count.

A message costs the latency plus its size divided by the bandwidth. A rank sends one message at a time, and can receive
one at the same time. Step times are independent and normally distributed; expectations are computed, not sampled. Not
modeled: congested switches, evaluation, checkpoints. `benchmarks/distributed/forecast.py` compares the model with real
ranks, and measures MEAN_S, PEER_S and MEMORY_BANDWIDTH, which depend on the processor.

Sync's messages overlap with the backward pass at most. Those of compressed persyn and of gossip overlap with the next
steps, but encoding and decoding them takes time on the device.
"""

import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cache
from itertools import pairwise
from statistics import NormalDist
from typing import Final

from structlearn.arguments.method_defaults import CODEC_BLOCK, CODEC_BLOCK_BYTES

# Copies of constants whose modules need torch. A test keeps them equal.
OWN_MESSAGE_BYTES: Final = 2**18
AGREE_EVERY: Final = 4
POLLING_FRACTION: Final = 0.004
RELAY_MIN_RANKS: Final = 32
RELAY_MAX_BYTES: Final = 2**15

MEAN_S: Final = 80e-6
"""Python overhead of an all-reduce in seconds, independent of the number of ranks."""
PEER_S: Final = 20e-6
"""Python overhead of an all-reduce per peer, in seconds: two sends, two receives and one addition."""
ROUND_S: Final = 120e-6
"""Python overhead of a relayed all-reduce for each doubling of the ranks, in seconds."""
RELAYED_S: Final = 3e-9
"""Seconds per byte that a relayed all-reduce spends rearranging and adding."""
MEMORY_BANDWIDTH: Final = 10e9
"""Bytes per second that a rank copies, adds or mixes."""
TCP_BANDWIDTH: Final = 2e9
"""Bytes per second that one core can push through TCP. A slower link leaves the core time to train."""
GOSSIP_NOTICE_S: Final = 0.01
"""Seconds until the receiver's progress thread notices a gossip message; it sleeps for 5 to 35 ms at a time."""
BACKWARD_FRACTION: Final = 0.6
"""Fraction of a GPU step that the backward pass takes."""
CODEC_S: Final = {
    "sync bf16": 1e-9, "sync powersgd": 5e-9, "persyn bf16": 8e-9, "persyn int8": 9e-9, "persyn sign": 11e-9,
}  # fmt: skip
"""Seconds for each parameter that a CPU core computes in a compressed exchange, where that is not measured."""
GPU_CODEC_SPEEDUP: Final = 100
"""How many times as fast a GPU is at that: the ratio of the memory bandwidths. An estimate, not a measurement."""
POWERSGD_OVERLAP: Final = 0.6
"""The fraction of PowerSGD's transfer that can overlap with the backward pass."""
POWERSGD_RANK: Final = 4
"""The rank of PowerSGD's factors, which are sent as bfloat16."""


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
    detours: Mapping[str, "Link"] = field(default_factory=dict)

    def for_strategy(self, name: str) -> "Link":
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
        bucket_mb: sync's largest message, in MiB.
        compress: the strategy's compression; none: it sends float32.
        accumulate: the number of backward passes in a step.
        codec_s: measured seconds of encoding, decoding and error feedback in one exchange, by :func:`codec_key`.
        low_rank_size: the numbers that PowerSGD sends in a step; None: as for square layers of equal size.
    """

    parameters: int = 10_000_000
    step_s: float = 0.1
    spread: float = 0.05
    slowest: float = 1.0
    layers: int = 1
    gpu: bool = False
    tau: int = 10
    bucket_mb: float = 2.0
    compress: str = "none"
    accumulate: int = 1
    codec_s: Mapping[str, float] = field(default_factory=dict)
    low_rank_size: int | None = None

    @property
    def size(self) -> float:
        """The model's size in bytes, as it is sent."""
        if self.compress == "powersgd":
            return 2 * (self.low_rank_size or 2 * POWERSGD_RANK * math.sqrt(self.parameters * self.layers))
        return self.parameters * (4 if self.compress == "none" else CODEC_BLOCK_BYTES[self.compress] / CODEC_BLOCK)

    def coding_time(self, strategy: str) -> float:
        """Return the seconds that a strategy computes for one exchange because of the compression."""
        if self.compress == "none":
            return 0.0
        key = codec_key(strategy, self.compress)
        return self.codec_s.get(key, self.parameters * CODEC_S[key] / (GPU_CODEC_SPEEDUP if self.gpu else 1))

    @property
    def allreduces_per_step(self) -> int:
        """The number of all-reduces in a sync step: those of the large gradients, and one for all small ones."""
        if self.compress == "powersgd":
            return 2  # one for each factor
        return max(math.ceil(self.size / (self.bucket_mb * 2**20)), self.layers) + (self.size >= OWN_MESSAGE_BYTES)


def codec_key(strategy: str, compress: str) -> str:
    """Return the name of a compressed exchange's arithmetic. Gossip has that of persyn."""
    return f"{'sync' if strategy == 'sync' else 'persyn'} {compress}"


def sync_step_time(work: Workload, link: Link, ranks: int) -> float:
    """Return the step time: the slowest rank's, plus one all-reduce per bucket. A GPU overlaps some with backward."""
    training = slowest_rank_time(work, 1, ranks) + work.coding_time("sync")
    count, backward_s = work.allreduces_per_step, BACKWARD_FRACTION * work.step_s / work.accumulate
    one = allreduce_time(work.size / count, link, ranks)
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

    With compression, the all-reduce is in flight during the next tau steps, and only what it takes beyond them counts.
    """
    every = AGREE_EVERY if ranks > 2 else work.tau
    period = math.lcm(work.tau, every)
    meetings = sorted({*range(0, period + 1, work.tau), *range(0, period + 1, every)})
    stretches = Counter(end - start for start, end in pairwise(meetings))
    training = sum(count * slowest_rank_time(work, steps, ranks) for steps, count in stretches.items()) / period
    agreeing = math.ceil(math.log2(ranks)) * link.latency_s / AGREE_EVERY
    transfer = allreduce_time(work.size, link, ranks)
    if work.compress == "none":
        return training + agreeing + (transfer + 2 * work.size / MEMORY_BANDWIDTH) / work.tau
    carrying = 0.0 if work.gpu else 2 * _carrying_time(work, link)
    overhead = MEAN_S + (ranks - 1) * PEER_S + work.coding_time("persyn")
    return max(training + agreeing + carrying / work.tau, transfer / work.tau) + overhead / work.tau


def gossip_step_time(work: Workload, link: Link, ranks: int) -> float:
    """Return the mean step time. No rank waits; each one packs, mixes and polls."""
    carrying, polling = (0.0, 0.0) if work.gpu else (_carrying_time(work, link), POLLING_FRACTION)
    mixing = 2 * work.size / MEMORY_BANDWIDTH + work.coding_time("gossip")
    extra = push_rate(work, link) * (mixing + carrying)
    steps = (ranks - 1) / (work.step_s + extra) + 1 / (work.slowest * work.step_s + extra)
    return ranks / (steps * (1 - polling))


def _carrying_time(work: Workload, link: Link) -> float:
    """Return the time that a core spends on sending the model once."""
    return work.size / max(link.bandwidth, TCP_BANDWIDTH)


STEP_TIMES: Final = {"sync": sync_step_time, "persyn": persyn_step_time, "gossip": gossip_step_time}
"""The model of each strategy, by its name."""


def ideal_step_time(work: Workload, ranks: int) -> float:
    """Return the mean step time if nothing were sent, and no rank waited for the straggler."""
    return work.step_s * ranks / (ranks - 1 + 1 / work.slowest)


def push_rate(work: Workload, link: Link) -> float:
    """Return the fraction of steps after which gossip pushes. A rank skips pushes while its last one is in flight."""
    return 1 / (work.tau + (GOSSIP_NOTICE_S + link.seconds(work.size)) // work.step_s)


def allreduce_time(size: float, link: Link, ranks: int) -> float:
    """Return the time of an all-reduce of `size` bytes, as a direct reduce-scatter followed by an all-gather.

    With many ranks, small chunks are relayed: half of them move in each round, and the results spread by doubling.
    """
    if link.allreduce_s is not None:
        return link.allreduce_s + allreduce_bytes(size, ranks) / link.bandwidth
    rounds = math.ceil(math.log2(ranks))
    if ranks >= RELAY_MIN_RANKS and size * rounds <= RELAY_MAX_BYTES * ranks:
        sent = size * (rounds / 2 + 1 - 1 / ranks)
        return rounds * (ROUND_S + 2 * link.latency_s) + sent / link.bandwidth + size * RELAYED_S
    return MEAN_S + (ranks - 1) * (PEER_S + 2 * link.seconds(size / ranks)) + size / MEMORY_BANDWIDTH


def allreduce_bytes(size: float, ranks: int) -> float:
    """Return the bytes that each rank sends in an all-reduce of `size` bytes."""
    return 2 * size * (ranks - 1) / ranks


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
