"""Seeded passes of the compressed exchanges, with random options and awkward numbers."""

import math
import random

import torch

from structlearn.hpc.exchange.compressed.rounds import (
    AsyncMeanPass,
    GossipPass,
    LocalSgdPass,
    OffsetFactors,
    Outgoing,
    Swap,
)
from structlearn.hpc.exchange.messages.weight_parts import Part

BLOCKS = 11
SPECIAL = [0.0, -0.0, 1e-42, math.inf, -math.inf, math.nan, 3e38]


class Inputs:
    """Draws the tensors of a pass, and keeps them."""

    def __init__(self, codec, seed, device, awkward):
        self.codec, self.device, self.awkward, self.tensors = codec, device, awkward, []
        self.draw, self.generator = random.Random(seed), torch.Generator("cpu").manual_seed(seed)
        choices = [0, 1e-40, 1e-17, 1e-6, 1e-3, 1e-3, 1, 1, 1e5] if awkward else [0, 1]
        self.scales = torch.tensor(self.draw.choices(choices, k=BLOCKS), device="cpu")[:, None]

    def numbers(self):
        values = self.scales * torch.randn(BLOCKS, 256, generator=self.generator, device="cpu")
        if self.awkward and self.draw.random() < 0.4:
            values.view(-1)[self.draw.randrange(values.numel())] = self.draw.choice(SPECIAL)
        return values

    def keep(self, tensor):
        self.tensors.append(tensor.to(self.device))
        return self.tensors[-1]

    def blocks(self, dtype=torch.float32):
        return self.keep(self.numbers().to(dtype))

    def messages(self, count):
        return self.keep(torch.stack([self.codec.encode(self.numbers()) for _ in range(count)]))

    def message(self):
        return self.messages(1)[0]

    def flag(self):
        return self.draw.random() < 0.7

    def maybe(self, value):
        return value if self.flag() else None

    def part(self):
        rows = slice(self.draw.randrange(3), BLOCKS - self.draw.randrange(3))
        padded = sorted(self.draw.sample(range(1, rows.stop - rows.start + 1), self.draw.randrange(3)))
        gaps = [slice(256 * block - self.draw.randrange(1, 256), 256 * block) for block in padded]
        return Part(rows, self.blocks()[rows], gaps)


def _encode(rounds, given):
    rounds.encode_with_feedback_(given.blocks(), given.message())


def _add_sum(rounds, given):
    count = given.draw.choice([1, 2, 3, 19])
    rounds.add_sum_(given.blocks(), given.messages(count), given.draw.choice([1, count]))


def _local_sgd(rounds, given):
    ranks = given.draw.choice([2, 3, 8])
    state = given.blocks(), given.blocks(), given.blocks(torch.bfloat16)
    summands = given.maybe(given.messages(2 if ranks == 2 else 1))
    rounds.local_sgd(given.part(), LocalSgdPass(*state, summands, ranks, given.flag(), given.flag()))


def _gossip(rounds, given):
    anchors = [given.blocks(torch.bfloat16) for _ in range(3)]
    swaps = [Swap(anchor, *given.messages(2)) for anchor in given.draw.sample(anchors, given.draw.randrange(3))]
    outgoing = Outgoing(given.draw.choice(anchors), given.message(), given.maybe(given.message()))
    part, before_step = given.part(), given.blocks(torch.bfloat16)
    part.zero_padding_(before_step[part.rows])  # as the last pass has left it
    rounds.gossip(part, GossipPass(anchors[0], before_step, swaps, given.maybe(outgoing), 0.27, 1.5))


def _async_mean(rounds, given):
    work = AsyncMeanPass(
        anchor=given.blocks(),
        older_sum=given.maybe(given.blocks()),
        means=[given.message() for _ in range(given.draw.randrange(3))],
        offer=given.maybe(given.message()),
        has_offer_returned=given.flag(),
        new_offer=given.maybe(given.message()),
        offset=given.maybe(given.blocks(torch.bfloat16)),
        factors=given.draw.choice([OffsetFactors(), OffsetFactors(2.9, -0.9), OffsetFactors(pending=-0.5)]),
    )
    rounds.async_mean(given.part(), work)


PASSES = {"encode": _encode, "add_sum": _add_sum, "local_sgd": _local_sgd, "gossip": _gossip, "async_mean": _async_mean}


def run_pass(name, rounds, seed, device="cpu", *, awkward=True):
    """Return all tensors after a pass, on the CPU. Messages are decoded, because the bits beside a NaN mean nothing."""
    given = Inputs(rounds.codec, seed, device, awkward)
    PASSES[name](rounds, given)
    tensors = [tensor.cpu() for tensor in given.tensors]
    return [rounds.codec.decode(each.flatten(0, 1)) if each.dtype == torch.uint8 else each for each in tensors]
