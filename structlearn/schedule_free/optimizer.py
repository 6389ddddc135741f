"""Schedule-Free AdamW without a train and an eval mode, on torch's fused AdamW kernel.

It stores the *lead*, a parameter minus its average, where the `schedulefree` package stores a second sequence of
weights. The lead follows cuts and exchanges like momentum, and evaluation needs no mode switch that rounds the weights.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Final

import torch
from torch import Tensor
from torch.optim.adamw import adamw

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.checks import check_positive
from structlearn.interfaces.averaging_optimizer import LEAD, AveragingOptimizer, OptimizerAverage
from structlearn.torch_utils.averaging_rules import real_view
from structlearn.torch_utils.shards import is_sharded


class ScheduleFreeAdamW(AveragingOptimizer):
    """Schedule-Free AdamW (Defazio et al. 2024): an average of the iterates replaces the learning-rate schedule.

    The method has three sequences. z takes Adam's steps, without momentum; x is a weighted mean of all z, and is the
    result; gradients are computed at y = beta x + (1 - beta) z. The parameters hold y, and the state holds the *lead*
    y - x, which determines x and z.

    The `schedulefree` package takes the same steps, but stores z.

    Args:
        params: Parameters or parameter groups.
        lr: Learning rate of z.
        betas: The weight of x in y, and the decay rate of the running average of squared gradients.
        eps: Small number added to the denominator of the step.
        weight_decay: Decoupled weight decay, computed at y.
        warmup_steps: Steps over which the learning rate rises linearly.
        r: Step t has the weight t^r in the average, times the square of the highest learning rate so far.

    Attributes:
        scale: A factor on all learning rates that leaves the weights of the average alone.
        factors: Further such factors, for single parameters.
    """

    is_elementwise = True
    decays_like_adamw = True

    def __init__(
        self,
        params: Iterable[Any],
        lr: float = defaults.SCHEDULE_FREE_LR,
        *,
        betas: tuple[float, float] = defaults.ADAM_BETAS,
        eps: float = defaults.ADAM_EPS,
        weight_decay: float = 0.0,
        warmup_steps: int = 0,
        r: float = 0.0,
    ) -> None:
        check_positive("eps", eps)
        for name, value in {"lr": lr, "weight_decay": weight_decay, "warmup_steps": warmup_steps, "r": r}.items():
            check_positive(name, value, zero=True)
        if len(betas) != 2 or not all(0 <= each < 1 for each in betas):
            raise ValueError(f"betas must be two numbers of at least 0 and below 1, got {betas}")
        options = {"lr": lr, "betas": betas, "eps": eps, "weight_decay": weight_decay, "warmup_steps": warmup_steps}
        # With "fused", load_state_dict puts the step counts on the parameters' device, where the kernel needs them.
        super().__init__(params, {**options, "r": r, "fused": True, **_NEW_AVERAGE})
        self.scale = 1.0
        self.factors: dict[Tensor, float] = {}

    def __getstate__(self) -> dict[str, Any]:
        return {**super().__getstate__(), "scale": self.scale, "factors": self.factors}

    def restart(self) -> None:
        """Forget the average and the squared gradients, and warm up again. State tensors stay the same objects."""
        for group in self.param_groups:
            group.update(_NEW_AVERAGE)
            group.pop("warmup_start", None)
        super().restart()

    def new_state(self, parameter: Tensor) -> dict[str, Tensor]:
        """Return a step count, a lead and squared gradients."""
        return {
            "step": torch.zeros((), dtype=torch.float32, device=parameter.device),
            LEAD: torch.zeros_like(parameter),
            "exp_avg_sq": torch.zeros_like(parameter),
        }

    def step(self, closure: Callable[[], float] | None = None) -> float | None:  # type: ignore[override]
        """Take one step, after evaluating the closure if there is one."""
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        with torch.no_grad():
            self._step_groups()
        return loss

    def _step_groups(self) -> None:
        for group in self.param_groups:
            self._step_group(group)

    def _step_group(self, group: dict[str, Any]) -> None:
        by_factor = defaultdict(list)
        for each in group["params"]:
            if (gradient := each.grad) is not None:
                by_factor[self.factors.get(each, 1.0) if self.factors else 1.0].append(self._operands(each, gradient))
        if not group["lr"] * self.scale:
            return
        lr, newest = self._advance(group)
        for factor, operands in by_factor.items():
            self._update(operands, group, lr * self.scale * factor, newest)

    def _advance(self, group: dict[str, Any]) -> tuple[float, float]:
        """Count a step, and return its learning rate and its share of the average."""
        group["steps"] += 1
        warmed = group["steps"] - group.get("warmup_start", 0)
        lr = float(group["lr"]) * min(1.0, warmed / max(1, group["warmup_steps"]))
        group["lr_max"] = max(lr, group["lr_max"])
        weight = group["steps"] ** group["r"] * group["lr_max"] ** 2
        group["weight_sum"] += weight
        return lr, weight / group["weight_sum"]

    @contextmanager
    def amending_step(self) -> Iterator[None]:
        """Count changes of the parameters within the block as part of the last step of z. Otherwise x moves as far."""
        self._add_parameters_to_leads(-1.0)
        yield
        self._add_parameters_to_leads(1.0)

    @torch.no_grad()
    def _add_parameters_to_leads(self, sign: float) -> None:
        for group in self.param_groups:
            parameters = [parameter for parameter in group["params"] if self.lead(parameter) is not None]
            if not parameters or not group["weight_sum"]:
                continue
            # A step of z moves x by `newest` times its length, the lead by `to_lead` times, and y by their sum.
            newest = group["steps"] ** group["r"] * group["lr_max"] ** 2 / group["weight_sum"]
            to_lead = (1 - newest) * group.get("lead_share", 1 - group["betas"][0])
            leads = [self.state[parameter][LEAD] for parameter in parameters]
            torch.foreach.add_(leads, parameters, alpha=sign * to_lead / (to_lead + newest))

    def _operands(self, parameter: Tensor, gradient: Tensor) -> tuple[Tensor, ...]:
        """Return a parameter, its lead, its gradient, its squared gradients and its step count, as real tensors."""
        state = self.state_of(parameter)
        tensors = parameter, state[LEAD], _in_layout_of(state[LEAD], gradient), state["exp_avg_sq"], state["step"]
        return tuple(map(real_view, tensors)) if parameter.is_complex() or is_sharded(parameter) else tensors

    def _update(self, operands: list[tuple[Tensor, ...]], group: dict[str, Any], lr: float, newest: float) -> None:
        """Take a step of z that gets the share `newest` (c in the paper) of the average.

        With Adam's direction u, the lead becomes (1 - c) (lead - (1 - beta) lr u). That is one call of AdamW on the
        lead, with 1 - c as its weight decay. The parameters lose the old lead, and gain a multiple of the new one.
        """
        parameters, leads, gradients, squares, steps = map(list, zip(*operands, strict=True))
        beta, decay = group["betas"][0], group["weight_decay"]
        if first := newest >= 1:  # x, y and z coincide, so this is a plain step of AdamW, with the leads as scratch
            rate = lr
            torch.foreach.copy_(leads, parameters)
        else:
            rate = (1 - newest) * (1 - beta) * lr
            torch.foreach.add_(parameters, leads, alpha=-1.0)
            if shrink := (1 - beta) * lr * decay:  # the lead loses this fraction of y = x + lead
                torch.foreach.mul_(leads, 1 - shrink)
                torch.foreach.add_(leads, parameters, alpha=-shrink)
        # Without momentum the first moment is the gradient itself, and needs no memory.
        adamw(
            leads, gradients, gradients, squares, [], steps, fused=True, amsgrad=False, maximize=False, beta1=0.0,
            beta2=group["betas"][1], lr=rate, weight_decay=decay if first else newest / rate, eps=group["eps"],
        )  # fmt: skip
        if first:
            torch.foreach.copy_(parameters, leads)
            torch.foreach.zero_(leads)
        else:
            torch.foreach.add_(parameters, leads, alpha=1 + newest / ((1 - newest) * (1 - beta)))


class ScheduleFreeAverage(OptimizerAverage):
    """The averaged weights of a model that :class:`ScheduleFreeAdamW` trains."""

    optimizer: ScheduleFreeAdamW


def _in_layout_of(lead: Tensor, gradient: Tensor) -> Tensor:
    """Return a dense gradient with the strides of `lead`: the fused kernel pairs entries by their order in memory."""
    dense = gradient.to_dense() if gradient.is_sparse else gradient
    return dense if dense.stride() == lead.stride() and not dense.is_conj() else torch.empty_like(lead).copy_(dense)


_NEW_AVERAGE: Final = {"steps": 0, "lr_max": 0.0, "weight_sum": 0.0}
