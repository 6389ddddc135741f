"""The factor on `auto`'s rates for ranks that take their own steps, and average their weights.

Each rank divides its step by the size of its own gradients, which are noisier than the mean gradient of N ranks. So the
mean step is up to sqrt(N) times shorter than that of all-reduce, and a higher rate makes up for it. But a rank keeps
the noise of its own steps until the exchange has mixed it away, so slow mixing bears only a part of that factor.

Without noise, the mean step is too long by the factor, and a rising beta undoes only a part of that.

Rejected: the whole factor for every exchange, because ranks that mix slowly keep too much of their own noise. Also
rejected: no factor for trained layers, whose mean step is shortened like that of new ones.
"""

import math
from dataclasses import dataclass
from typing import Final

from structlearn.interfaces.replicas import Replicas

HORIZON: Final = 64
"""Ranks that take more steps than this to mix count as training alone."""


@dataclass(frozen=True)
class RankFactor:
    """The number of ranks whose steps are averaged, and the factor on the rates. A sharded group is one rank."""

    ranks: int = 1
    value: float = 1.0

    def describe(self) -> str:
        """Return a sentence for the user."""
        if self.ranks == 1:
            return "The rates have no factor for other ranks."
        return (
            f"The rates include a factor of {self.value:.3g}, because {self.ranks} ranks average their steps; "
            f"auto(averaged_ranks=1) removes it."
        )


def choose_rank_factor(replicas: Replicas, declared_ranks: int | None) -> RankFactor:
    """Return the factor for these ranks, or the whole one for as many ranks as the user has declared."""
    if declared_ranks is not None:
        return RankFactor(declared_ranks, math.sqrt(declared_ranks))
    unmixed = (replicas.mixing_steps - 1) / HORIZON
    if unmixed >= 1:
        return RankFactor()
    ranks = replicas.size // replicas.in_step.size
    # The variance of a step's noise falls by the number of ranks, except in the share that stays unmixed.
    return RankFactor(ranks, math.sqrt(ranks / (1 + (ranks - 1) * unmixed)))
