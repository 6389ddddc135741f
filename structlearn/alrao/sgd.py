"""Alrao-SGD: stochastic gradient descent with one learning rate per unit (Wolinski 2020, algorithm 1)."""

from typing import Any

import torch
from torch import Tensor, nn

from structlearn.alrao.per_unit_optimizer import PerUnit
from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.checks import check_positive, check_share
from structlearn.inspection.weight_decay import Decay


class SGD(PerUnit):
    """torch.optim.SGD with one learning rate per unit; momentum, weight decay and Nesterov's form are as there.

    With one common rate (`lr_min = lr_max`) its steps equal those of torch.optim.SGD up to rounding: torch multiplies
    by the rate and adds in one rounding, this class in two. The momentum buffer is a running mean of gradients, which
    is torch's sum times 1 - momentum: this takes one pass through memory where torch's sum takes two.

    Args:
        network: Any model; usually an :class:`structlearn.alrao.Alrao`.
        lr_min: Lower end of the interval of rates.
        lr_max: Upper end.
        momentum: Momentum, below 1.
        weight_decay: This factor times the weight is added to the gradient, so its effect grows with the unit's rate.
        nesterov: Nesterov's form of momentum.
        decay: Parameters that weight decay acts on: "all", or "weights" (:mod:`structlearn.inspection.weight_decay`).
        frozen: Probability that a unit has the rate 0.
        seed: Seed for drawing the rates.
        clip_units: Longest step of a unit, relative to its weights (see :class:`PerUnit`); None: no limit.
    """

    averages = ("momentum_buffer",)

    def __init__(
        self,
        network: nn.Module,
        *,
        lr_min: float = defaults.ALRAO_LR_MIN,
        lr_max: float = defaults.ALRAO_LR_MAX,
        momentum: float = 0.0,
        weight_decay: float = 0.0,
        nesterov: bool = False,
        frozen: float = 0.0,
        seed: int = 0,
        decay: Decay = "all",
        clip_units: float | None = None,
    ) -> None:
        check_share("momentum", momentum, zero=True)
        if nesterov and momentum == 0:
            raise ValueError("nesterov needs a momentum above 0")
        check_positive("weight_decay", weight_decay, zero=True)
        defaults = {"momentum": momentum, "weight_decay": weight_decay, "nesterov": nesterov}
        defaults["momentum_of_means"] = momentum
        super().__init__(
            network, defaults, lr_min=lr_min, lr_max=lr_max, frozen=frozen, seed=seed, decay=decay,
            clip_units=clip_units,
        )  # fmt: skip

    def _update_directions(
        self, group: dict[str, Any], parameters: list[Tensor], gradients: list[Tensor]
    ) -> tuple[list[Tensor], float]:
        momentum = group["momentum"]
        gradients = self._add_weight_decay(group["weight_decay"], parameters, gradients)
        if not momentum:
            return gradients, 1.0
        means = self._running_averages(parameters, "momentum_buffer")
        if (before := group["momentum_of_means"]) != momentum:  # a schedule of momentum: torch's sum stays as it is
            every = [state["momentum_buffer"] for state in self.state.values() if "momentum_buffer" in state]
            torch.foreach.mul_(every, (1 - momentum) / (1 - before))
            group["momentum_of_means"] = momentum
        torch.foreach.lerp_(means, gradients, 1 - momentum)
        if group["nesterov"]:
            return list(torch.foreach.add(gradients, means, alpha=momentum / (1 - momentum))), 1.0
        return means, 1 / (1 - momentum)
