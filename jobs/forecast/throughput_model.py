"""An analytical model of the step time under sync (all-reduce), persyn (local SGD) and gossip, for any rank count.

A message costs the latency plus its size divided by the bandwidth. A rank sends one message at a time, and can receive
one at the same time. Step times are independent and normally distributed; expectations are computed, not sampled. Not
modeled: congested switches, evaluation, checkpoints. `benchmarks/distributed/forecast.py` compares the model with real
ranks, and measures MEAN_S, PEER_S and MEMORY_BANDWIDTH, which depend on the processor.
"""

import math
from collections import Counter
from dataclasses import dataclass
from functools import cache
from itertools import pairwise
from statistics import NormalDist
from typing import Final

# Copies of constants in hpc, whose modules need torch. A test keeps them equal.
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


@dataclass(frozen=True)
class Link:
    """A rank's connection to the others: latency in seconds, and bandwidth in bytes per second in each direction."""

    latency_s: float
    bandwidth: float

    def seconds(self, size: float) -> float:
        """Return the transfer time of a message of `size` bytes."""
        return self.latency_s + size / self.bandwidth


@dataclass(frozen=True)
class Workload:
    """The training workload of each rank, and the options of the strategies. The defaults are an example.

    Attributes:
        parameters: the number of model parameters, which are sent as float32.
        step_s: the mean step time without communication.
        spread: the standard deviation of the step time divided by its mean.
        slowest: the mean step time of one straggler relative to that of the other ranks.
        layers: the number of tensors that are large enough for their own all-reduce in sync.
        gpu: whether training runs on a GPU, which leaves the core free to move messages.
        tau: steps between two averagings in persyn; gossip's rho is 1 / tau.
        bucket_mb: sync's largest message, in MiB.
    """

    parameters: int = 10_000_000
    step_s: float = 0.1
    spread: float = 0.05
    slowest: float = 1.0
    layers: int = 1
    gpu: bool = False
    tau: int = 10
    bucket_mb: float = 2.0

    @property
    def size(self) -> int:
        """The model's size in bytes."""
        return 4 * self.parameters

    @property
    def allreduces_per_step(self) -> int:
        """The number of all-reduces in a sync step: those of the large gradients, and one for all small ones."""
        return max(math.ceil(self.size / (self.bucket_mb * 2**20)), self.layers) + (self.size >= OWN_MESSAGE_BYTES)


def sync_step_time(work: Workload, link: Link, ranks: int) -> float:
    """Return the step time: the slowest rank's, plus one all-reduce per bucket. A GPU overlaps some with backward."""
    one = allreduce_time(work.size / work.allreduces_per_step, link, ranks)
    hidden = (
        (work.allreduces_per_step - 1) * min(one, BACKWARD_FRACTION * work.step_s / work.allreduces_per_step)
        if work.gpu
        else 0.0
    )
    return slowest_rank_time(work, 1, ranks) + work.allreduces_per_step * one - hidden


def persyn_step_time(work: Workload, link: Link, ranks: int) -> float:
    """Return the step time: the waits for the slowest rank, plus an all-reduce of the weights every tau steps.

    Ranks also wait when they agree on whether to stop. That collective is non-blocking, but with more than two ranks it
    has several rounds, and MPI starts the later ones only when the ranks ask for the result.
    """
    every = AGREE_EVERY if ranks > 2 else work.tau
    period = math.lcm(work.tau, every)
    meetings = sorted({*range(0, period + 1, work.tau), *range(0, period + 1, every)})
    stretches = Counter(end - start for start, end in pairwise(meetings))
    training = sum(count * slowest_rank_time(work, steps, ranks) for steps, count in stretches.items()) / period
    agreeing = math.ceil(math.log2(ranks)) * link.latency_s / AGREE_EVERY
    return training + agreeing + (allreduce_time(work.size, link, ranks) + 2 * work.size / MEMORY_BANDWIDTH) / work.tau


def gossip_step_time(work: Workload, link: Link, ranks: int) -> float:
    """Return the mean step time. No rank waits; each one packs, mixes and polls."""
    carrying, polling = (0.0, 0.0) if work.gpu else (work.size / max(link.bandwidth, TCP_BANDWIDTH), POLLING_FRACTION)
    extra = push_rate(work, link) * (2 * work.size / MEMORY_BANDWIDTH + carrying)
    steps = (ranks - 1) / (work.step_s + extra) + 1 / (work.slowest * work.step_s + extra)
    return ranks / (steps * (1 - polling))


def push_rate(work: Workload, link: Link) -> float:
    """Return the fraction of steps after which gossip pushes. A rank skips pushes while its last one is in flight."""
    return 1 / (work.tau + (GOSSIP_NOTICE_S + link.seconds(work.size)) // work.step_s)


def allreduce_time(size: float, link: Link, ranks: int) -> float:
    """Return the time of an all-reduce of `size` bytes, as a direct reduce-scatter followed by an all-gather.

    With many ranks, small chunks are relayed: half of them move in each round, and the results spread by doubling.
    """
    rounds = math.ceil(math.log2(ranks))
    if ranks >= RELAY_MIN_RANKS and size * rounds <= RELAY_MAX_BYTES * ranks:
        sent = size * (rounds / 2 + 1 - 1 / ranks)
        return rounds * (ROUND_S + 2 * link.latency_s) + sent / link.bandwidth + size * RELAYED_S
    return MEAN_S + (ranks - 1) * (PEER_S + 2 * link.seconds(size / ranks)) + size / MEMORY_BANDWIDTH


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
