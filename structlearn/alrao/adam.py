"""Alrao-Adam: Adam with one learning rate per unit (Wolinski 2020, section 2.9.4)."""

from typing import Any

import torch
from torch import Tensor, nn

from structlearn.alrao.array_backend import to_backend_array
from structlearn.alrao.per_unit_optimizer import PerUnit
from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.checks import check_positive, check_share
from structlearn.inspection.weight_decay import Decay


class Adam(PerUnit):
    """torch.optim.Adam with one learning rate per unit.

    It is less reliable than Alrao-SGD: it fits well but may generalize badly (Wolinski 2020, section 2.9.4, figure
    2.9). With one common rate its steps equal those of torch.optim.Adam up to rounding.

    Args:
        network: Any model; usually an :class:`structlearn.alrao.Alrao`.
        lr_min: Lower end of the interval of rates.
        lr_max: Upper end. Steps are about as long as the rate, however small the gradient is: a rate of 10, as in
            Alrao-SGD, can make units jump from step to step. The method `alrao_adam` takes rates from 0.001 to 0.01,
            while this class keeps the published defaults.
        betas: Decay rates of the running averages of gradients and of their squares.
        eps: Added to the denominator.
        weight_decay: This factor times the weight is added to the gradient.
        decay: Parameters that weight decay acts on: "all", or "weights" (:mod:`structlearn.inspection.weight_decay`).
        frozen: Probability that a unit has the rate 0.
        seed: Seed for drawing the rates.
        clip_units: Longest step of a unit, relative to its weights (see :class:`PerUnit`); None: no limit.
    """

    averages = ("exp_avg", "exp_avg_sq")

    def __init__(
        self,
        network: nn.Module,
        *,
        lr_min: float = defaults.ALRAO_LR_MIN,
        lr_max: float = defaults.ALRAO_LR_MAX,
        betas: tuple[float, float] = defaults.ADAM_BETAS,
        eps: float = defaults.ADAM_EPS,
        weight_decay: float = 0.0,
        frozen: float = 0.0,
        seed: int = 0,
        decay: Decay = "all",
        clip_units: float | None = None,
    ) -> None:
        for index, beta in enumerate(betas):
            check_share(f"betas[{index}]", beta, zero=True)
        check_positive("eps", eps)
        check_positive("weight_decay", weight_decay, zero=True)
        defaults = {"betas": tuple(betas), "eps": eps, "weight_decay": weight_decay}
        super().__init__(
            network, defaults, lr_min=lr_min, lr_max=lr_max, frozen=frozen, seed=seed, decay=decay,
            clip_units=clip_units,
        )  # fmt: skip

    def _update_directions(
        self, group: dict[str, Any], parameters: list[Tensor], gradients: list[Tensor]
    ) -> tuple[list[Tensor], float]:
        first, second = group["betas"]
        gradients = self._add_weight_decay(group["weight_decay"], parameters, gradients)
        means, squares = self._running_averages(parameters, "exp_avg"), self._running_averages(parameters, "exp_avg_sq")
        torch.foreach.lerp_(means, gradients, 1 - first)
        torch.foreach.mul_(squares, second)
        torch.foreach.addcmul_(squares, gradients, gradients, value=1 - second)
        counts = self._count_steps(parameters)
        directions = torch.foreach.sqrt(squares)
        # m / (1 - first^t) / (sqrt(s / (1 - second^t)) + eps), with the first divisor moved into the second
        torch.foreach.mul_(directions, [(1 - first**count) / (1 - second**count) ** 0.5 for count in counts])
        torch.foreach.add_(directions, [group["eps"] * (1 - first**count) for count in counts])
        torch.foreach.reciprocal_(directions)
        torch.foreach.mul_(directions, means)
        return list(directions), 1.0

    def _count_steps(self, parameters: list[Tensor]) -> list[float]:
        """Return the number of steps of each parameter, this one included; counted on the host, as in torch."""
        counts = [self.state[parameter].setdefault("step", torch.zeros((), device="cpu")) for parameter in parameters]
        torch.foreach.add_(counts, 1.0)
        return [float(to_backend_array(count)) for count in counts]
