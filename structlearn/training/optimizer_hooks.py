"""The optimizer hooks that call all methods before and after each step."""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from structlearn.interfaces.step_hook import StepHook
from structlearn.pruning.pruner import BasePruner
from structlearn.regularizers import Regularizers
from structlearn.torch_utils.optimizer_traits import is_other_rate, optimizer_traits
from structlearn.training.compatibility import regularizers_needing_loss


class OptimizerHooks:
    """Pre-step and post-step hooks on an optimizer, which call the methods' step hooks.

    At that point the gradients are final: accumulated, averaged over ranks, and clipped by the user. So a penalty is
    applied once per step, at the right scale.

    A GradScaler skips steps with infinite gradients. With a fused optimizer that happens on the device; proximal steps
    and weight averages still run after such a step, because detecting it would synchronize with the device.

    Args:
        optimizer: The optimizer.
        regularizers: The regularizers whose terms the loss must include.
        pruner: The pruner, if any. Its `factor` multiplies the learning rate of each step.
        acting: The other step hooks, in the order in which they are called.

    Attributes:
        before_methods: Called in each step once the gradients are ready, before any method sees them.
        after_methods: Called once all methods have changed them, before the update.
        is_step_empty: Returns whether to skip a step. Otherwise one without gradients is an error.
    """

    def __init__(
        self, optimizer: Optimizer, regularizers: Regularizers, pruner: BasePruner | None, acting: Sequence[StepHook]
    ) -> None:
        self._regularizers, self.pruner, self.acting = regularizers, pruner, list(acting)
        self.before_methods: Callable[[], None] = lambda: None
        self.after_methods: Callable[[], None] | None = None
        self._saved_lrs: list[Any] = []
        self._scaled_lrs: list[Any] = []
        self._lr_factor = 1.0
        self.is_step_empty: Callable[[], bool] = lambda: False
        self._is_empty_step = False
        first = _parameters(optimizer)[0]
        self._device, self._dtype = first.device, first.dtype
        optimizer.register_step_pre_hook(self._pre_step)
        optimizer.register_step_post_hook(self._post_step)

    @property
    def _hooks(self) -> list[StepHook]:
        return self.acting if self.pruner is None else [self.pruner, *self.acting]

    def _pre_step(self, optimizer: Optimizer, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        """Run the pre-step hooks now, or, if there is a closure, after it has computed the gradients."""
        closure = args[1] if len(args) > 1 else named.get("closure")
        if closure is None:
            self._prepare_step(optimizer)
            return None

        def computed() -> Any:
            loss = closure()
            self._prepare_step(optimizer)
            return loss

        return ((args[0], computed, *args[2:]), named) if len(args) > 1 else (args, {**named, "closure": computed})

    def _prepare_step(self, optimizer: Optimizer) -> None:
        parameters = _parameters(optimizer)
        self._is_empty_step = self.is_step_empty()
        if self._is_empty_step:
            self._scale_rates(optimizer, 0.0)  # so that the optimizer does not count the step
            return
        if (self._device, self._dtype) != (parameters[0].device, parameters[0].dtype):
            self._follow_move(optimizer)
        self.before_methods()
        self._check_step(optimizer)
        unscale_gradients(optimizer)
        share: Tensor | float = 1.0
        hooks = self._hooks
        for each in hooks:
            if (factor := each.before_step()) is not None:
                share = share * factor
        for each in hooks:
            each.share = share
        if self.after_methods is not None:
            self.after_methods()
        if self.pruner is not None and self.pruner.factor != 1:
            self._scale_rates(optimizer, self.pruner.factor)

    def _scale_rates(self, optimizer: Optimizer, factor: float) -> None:
        """Multiply the learning rates until the end of this step."""
        if self._saved_lrs:  # the optimizer has called its closure before
            return
        self._saved_lrs = [group["lr"] for group in optimizer.param_groups]
        self._scaled_lrs, self._lr_factor = [rate * factor for rate in self._saved_lrs], factor
        for group, rate in zip(optimizer.param_groups, self._scaled_lrs, strict=True):
            group["lr"] = rate

    def _follow_move(self, optimizer: Optimizer) -> None:
        """Let all state follow a model that was moved or cast."""
        first = _parameters(optimizer)[0]
        if first.device != self._device and not all(hook.can_move for hook in self._hooks):
            raise RuntimeError(
                f"the model went from {self._device} to {first.device} after its optimizer was created, which these "
                f"methods cannot follow; move it before"
            )
        self._device, self._dtype = first.device, first.dtype
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                state = optimizer.state.get(parameter, {})
                for key, value in state.items():
                    if key == "step" and (group.get("fused") or group.get("capturable")):
                        state[key] = value.to(parameter.device)
                    elif key != "step" and torch.is_tensor(value) and value.shape == parameter.shape:
                        state[key] = value.to(parameter if value.is_floating_point() else parameter.device)
        for hook in self._hooks:
            hook.after_move()

    def _check_step(self, optimizer: Optimizer) -> None:
        """Raise RuntimeError if gradients or regularizer terms are missing."""
        if not _has_gradients(optimizer):
            raise RuntimeError("no parameter has a gradient; call run.loss(outputs, targets).backward() first")
        unheard = [] if self._regularizers.heard else self._regularizers.each
        if unheard and (missing := ", ".join(regularizers_needing_loss(self._regularizers))):
            raise RuntimeError(
                f"the loss of this step did not come from run.loss(outputs, targets), which {missing} needs; with "
                f"transformers' Trainer, use structlearn.huggingface.Trainer(run, ...)"
            )
        for each in unheard:
            each.missed()
        self._regularizers.heard = False

    def _post_step(self, optimizer: Optimizer, _args: tuple[Any, ...], _named: dict[str, Any]) -> None:
        if not self._is_empty_step:
            for hook in self._hooks:
                hook.after_step(optimizer)
        if self._saved_lrs:
            may_adapt = self._lr_factor > 0 and optimizer_traits(optimizer).may_adapt_lr
            for group, rate, scaled in zip(optimizer.param_groups, self._saved_lrs, self._scaled_lrs, strict=False):
                if may_adapt and group["lr"] is scaled and torch.is_tensor(scaled):  # it may have changed in place
                    is_same = scaled == rate * self._lr_factor
                    rate.detach().copy_(torch.where(is_same, rate, scaled / self._lr_factor).detach())
                is_adapted = may_adapt and is_other_rate(group["lr"], scaled)
                group["lr"] = group["lr"] / self._lr_factor if is_adapted else rate
            self._saved_lrs = []


def _parameters(optimizer: Optimizer) -> list[nn.Parameter]:
    return [each for group in optimizer.param_groups for each in group["params"]]


def _has_gradients(optimizer: Optimizer) -> bool:
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            if parameter.grad is not None:
                return True
    return False


def unscale_gradients(optimizer: Any) -> None:
    """Unscale the gradients: a GradScaler leaves this to fused optimizers, but the methods need it done first."""
    scale: Tensor | None = getattr(optimizer, "grad_scale", None)
    if scale is not None:
        torch.foreach.mul_([each.grad for each in _parameters(optimizer) if each.grad is not None], 1 / scale)
        optimizer.grad_scale = None
