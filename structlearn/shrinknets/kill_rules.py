"""Three rules that decide from a switch's sign and size when its channel dies (ShrinkNets draft, section 3.5.1).

A rule is called after each optimizer step. It never synchronizes with the device, and has no loop over channels.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.checks import check_choice, check_positive, check_share
from structlearn.shrinknets.switch_layer import ALIVE_THRESHOLD, Switch

type Tensors = list[Tensor] | tuple[Tensor, ...]


class Rule(ABC):
    """A rule that decides from their theta which channels die."""

    @torch.no_grad()
    def __call__(self, switches: Sequence[Switch]) -> None:
        """Mark the channels that die, in place, and set theta of all dead ones to 0, as momentum may have moved it.

        If all channels of a switch were dead, nothing would pass through the layer. In this case the channel with the
        largest |theta| stays alive, and `held` becomes 1.
        """
        if not switches:
            return
        thetas = [switch.theta.detach() for switch in switches]
        alive = [switch.alive for switch in switches]
        dies = self._dies(thetas, [switch.mean for switch in switches], [switch.variance for switch in switches])
        best = _argmax_mask(torch.foreach.mul(torch.foreach.abs(thetas), alive))
        torch.foreach.add_(alive, 1 - ALIVE_THRESHOLD)  # a mean over ranks that is below ALIVE means dead
        torch.foreach.floor_(alive)
        torch.foreach.addcmul_(alive, alive, dies, value=-1)
        nobody = torch.foreach.neg(torch.foreach.max(alive))
        torch.foreach.add_(nobody, 1.0)
        torch.foreach.add_(alive, torch.foreach.mul(best, nobody))
        torch.foreach.maximum_([switch.held for switch in switches], nobody)
        torch.foreach.mul_(thetas, alive)

    @abstractmethod
    def _dies(self, thetas: Tensors, means: Tensors, variances: Tensors) -> Tensors:
        """Return for each switch 1 where a channel dies and 0 elsewhere; update `means` and `variances` in place."""


@dataclass(frozen=True)
class Threshold(Rule):
    """A channel dies when `|theta| < level`. This depends on the scale of theta, as the ShrinkNets draft says."""

    level: float = defaults.PRUNING_THRESHOLD

    def __post_init__(self) -> None:
        check_positive("level of the rule threshold", self.level)

    def _dies(self, thetas: Tensors, means: Tensors, variances: Tensors) -> Tensors:
        missing = torch.foreach.neg(torch.foreach.abs(thetas))
        torch.foreach.add_(missing, self.level)
        return _to_positive_mask(missing)


@dataclass(frozen=True)
class SignChange(Rule):
    """A channel dies as soon as the sign of theta differs from that at the start."""

    def _dies(self, thetas: Tensors, means: Tensors, variances: Tensors) -> Tensors:
        return _to_positive_mask(torch.foreach.abs(torch.foreach.sub(torch.foreach.sign(thetas), means)))


@dataclass(frozen=True)
class SignVariance(Rule):
    """A channel dies when the running variance of theta's sign is above `level`.

    After each step, with `s` the sign: `d = s - m`, `v = g v + (1 - g) d^2`, `m = g m + (1 - g) s` (v takes the old m).
    One lasting change of sign kills, too: after 16 steps with g = 0.99, after 2 with 0.9, at once with 0.

    Args:
        memory: g, at least 0 and below 1. The authors use 0.99, 0.9 and 0.
        level: The largest variance of a living channel.
    """

    memory: float = defaults.SHRINKNETS_GAMMA
    level: float = 0.5

    def __post_init__(self) -> None:
        check_share("memory of the rule sign_variance", self.memory, zero=True)
        check_positive("level of the rule sign_variance", self.level)

    def _dies(self, thetas: Tensors, means: Tensors, variances: Tensors) -> Tensors:
        signs = torch.foreach.sign(thetas)
        apart = torch.foreach.sub(signs, means)
        torch.foreach.mul_(variances, self.memory)
        torch.foreach.addcmul_(variances, apart, apart, value=1 - self.memory)
        torch.foreach.lerp_(means, signs, 1 - self.memory)
        return _to_positive_mask(torch.foreach.sub(variances, self.level))


RULES: Final[dict[str, type[Rule]]] = {
    "threshold": Threshold,
    "sign_change": SignChange,
    "sign_variance": SignVariance,
}


def rule(name: str, **options: float) -> Rule:
    """Return the rule called `name`.

    Args:
        name: A key of `RULES`.
        **options: `level` (threshold, sign_variance), `memory` (sign_variance).
    """
    check_choice("killing rule", name, RULES)
    for option in options:
        check_choice(f"option of {name}", option, getattr(RULES[name], "__dataclass_fields__", {}))
    return RULES[name](**options)


def _to_positive_mask(values: Tensors) -> Tensors:
    """Set values above 0 to 1 and others to 0, in place (torch has no comparison of many tensors at once)."""
    torch.foreach.sign_(values)
    torch.foreach.clamp_min_(values, 0.0)
    return values


def _argmax_mask(sizes: Tensors) -> Tensors:
    """Return 1 at each tensor's largest value, if that is above 0, and 0 elsewhere."""
    behind = torch.foreach.sub(sizes, torch.foreach.max(sizes))  # 0 for the largest, below for others
    torch.foreach.sign_(behind)
    torch.foreach.add_(behind, 1.0)
    return torch.foreach.mul(behind, torch.foreach.sign(sizes))
