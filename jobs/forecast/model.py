"""The expected time of a step with sync, persyn and gossip, on any number of ranks.

A message takes the latency, and its bytes over the bandwidth. A rank sends one message at a time and receives one at
the same time. Step times are normal and independent. Expectations are computed, not drawn. Left out: switches that
are full, evaluations, checkpoints. `benchmarks/forecast.py` compares all this with real ranks, and measures MEAN_S,
PEER_S and MEMORY, which depend on the processor.
"""

import math
from collections import Counter
from dataclasses import dataclass
from functools import cache
from itertools import pairwise
from statistics import NormalDist
from typing import Final

# These repeat constants of the exchanges, which need torch. A test keeps them equal.
ALONE: Final = 2**18
AGREE_EVERY: Final = 4
IDLE: Final = 0.004
FEWEST_RANKS: Final = 32
DETOUR: Final = 2**15

MEAN_S: Final = 80e-6
"""Seconds that Python takes for a mean, whatever the number of ranks."""
PEER_S: Final = 20e-6
"""Seconds that Python takes in a mean for each other rank: two sends, two receives and one addition."""
ROUND_S: Final = 120e-6
"""Seconds that Python takes in a relayed mean each time that the ranks double."""
RELAYED_S: Final = 3e-9
"""Seconds that a relayed mean takes to rearrange and add, for each byte."""
MEMORY: Final = 10e9
"""Bytes that a rank copies, adds or mixes in a second."""
CARRIED: Final = 2e9
"""Bytes that a core can put through TCP in a second. A slower link leaves the core time to train."""
NOTICED_S: Final = 0.01
"""Seconds until the receiver's thread notices a message of gossip: it sleeps for 5 to 35 ms at a time."""
BACKWARD: Final = 0.6
"""Share of the backward pass in a step on a GPU."""


@dataclass(frozen=True)
class Link:
    """A rank's connection to the others: seconds of a short message, and bytes a second in each direction."""

    latency_s: float
    bandwidth: float

    def seconds(self, size: float) -> float:
        """Return the time of a message of so many bytes."""
        return self.latency_s + size / self.bandwidth


@dataclass(frozen=True)
class Work:
    """The training of each rank, and the settings of the exchanges. The defaults are an example.

    Attributes:
        parameters: the numbers in the network, which are sent as float32.
        step_s: the mean time of a step without an exchange.
        spread: its standard deviation over its mean.
        slowest: the mean step of one rank over that of all others.
        layers: the number of tensors that are large enough for a mean of their own in sync.
        gpu: whether a GPU trains, so that the core is free to move messages.
        tau: steps between two means of persyn; gossip's rho is 1 / tau.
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
        """The bytes of the network."""
        return 4 * self.parameters

    @property
    def means(self) -> int:
        """The number of means in a step of sync: those of large gradients, and one of all small ones."""
        return max(math.ceil(self.size / (self.bucket_mb * 2**20)), self.layers) + (self.size >= ALONE)


def sync(work: Work, link: Link, ranks: int) -> float:
    """Return the seconds of a step: the last rank's, and a mean for each bucket. A GPU hides some behind backward."""
    one = mean(work.size / work.means, link, ranks)
    hidden = (work.means - 1) * min(one, BACKWARD * work.step_s / work.means) if work.gpu else 0.0
    return last(work, 1, ranks) + work.means * one - hidden


def persyn(work: Work, link: Link, ranks: int) -> float:
    """Return the seconds of a step: the waits for the last rank, and a mean of the packed weights every tau steps.

    Ranks also wait where they agree on whether to stop. That collective does not block, but among more than two ranks
    it has several rounds, and MPI starts the later ones only when the ranks ask for the result.
    """
    every = AGREE_EVERY if ranks > 2 else work.tau
    period = math.lcm(work.tau, every)
    meetings = sorted({*range(0, period + 1, work.tau), *range(0, period + 1, every)})
    stretches = Counter(end - start for start, end in pairwise(meetings))
    training = sum(count * last(work, steps, ranks) for steps, count in stretches.items()) / period
    agreeing = math.ceil(math.log2(ranks)) * link.latency_s / AGREE_EVERY
    return training + agreeing + (mean(work.size, link, ranks) + 2 * work.size / MEMORY) / work.tau


def gossip(work: Work, link: Link, ranks: int) -> float:
    """Return the seconds in which the ranks make a step each, on average. None waits; each packs, mixes and polls."""
    carrying, polling = (0.0, 0.0) if work.gpu else (work.size / max(link.bandwidth, CARRIED), IDLE)
    extra = pushes(work, link) * (2 * work.size / MEMORY + carrying)
    steps = (ranks - 1) / (work.step_s + extra) + 1 / (work.slowest * work.step_s + extra)
    return ranks / (steps * (1 - polling))


def pushes(work: Work, link: Link) -> float:
    """Return the share of steps after which gossip pushes: a rank skips pushes while its last one is under way."""
    return 1 / (work.tau + (NOTICED_S + link.seconds(work.size)) // work.step_s)


def mean(size: float, link: Link, ranks: int) -> float:
    """Return the seconds of a mean of so many bytes: each rank sends each other rank a piece, adds, and sends again.

    Among many ranks, small pieces are relayed: half of them move in each round, and the results spread by doubling.
    """
    rounds = math.ceil(math.log2(ranks))
    if ranks >= FEWEST_RANKS and size * rounds <= DETOUR * ranks:
        sent = size * (rounds / 2 + 1 - 1 / ranks)
        return rounds * (ROUND_S + 2 * link.latency_s) + sent / link.bandwidth + size * RELAYED_S
    return MEAN_S + (ranks - 1) * (PEER_S + 2 * link.seconds(size / ranks)) + size / MEMORY


def last(work: Work, steps: int, ranks: int) -> float:
    """Return the expected seconds until the last of the ranks has made so many steps."""
    deviation, behind = work.spread * math.sqrt(steps), (work.slowest - 1) * steps
    return work.step_s * (steps + behind + (deviation * _largest(ranks, behind / deviation) if deviation else 0.0))


@cache
def _largest(count: int, lead: float) -> float:
    """Return the expected maximum of normal variables of variance 1: one of mean 0, the others of mean -lead."""
    cdf, width, reach = NormalDist().cdf, 0.05, 200
    points = ((place + 0.5) * width for place in range(-reach, reach))
    return width * (reach - sum(cdf(x) * cdf(x + lead) ** (count - 1) for x in points))
