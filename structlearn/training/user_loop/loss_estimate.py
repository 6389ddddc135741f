"""The scale of a loss that does not pass through ``run.loss``, for `auto`, whose rate depends on the initial loss."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

import torch
from torch import Tensor, nn

from structlearn.schedule_free.auto_rate import PROBE_EVERY
from structlearn.schedule_free.rate_probe import DEFAULT_LOSS
from structlearn.structure.label_tracker import find_tensors
from structlearn.torch_utils.model_hooks import EagerHook, Handle, ModelHooks

if TYPE_CHECKING:
    from collections.abc import Callable

    from structlearn.schedule_free import AutoRate

MEAN_LOSSES: Final = (DEFAULT_LOSS / 100, DEFAULT_LOSS * 4)
"""Estimates in this range are those of ordinary mean losses. The estimate is no better than the default for them."""


class LossEstimate(ModelHooks):
    """Tells `auto` the scale of the first losses, from their gradients at the model's outputs.

    The 1-norm of that gradient is about 2 for a mean cross-entropy or a mean squared error of standardized targets, and
    grows with any factor on the loss: a sum over the batch or the pixels is one. An output that is a scalar may be the
    loss itself, so it counts with its value. A GradScaler and clipping scale the gradients between the backward pass
    and the step. The estimate is scaled alike, because `auto` compares it with the gradients of the step.

    Args:
        auto: The hook that chooses the rate.
        warn: Shows a warning.
    """

    def __init__(self, auto: AutoRate, warn: Callable[[str], None]) -> None:
        super().__init__(auto.model)
        self._auto, self._warn = auto, warn
        self._output_norms: dict[bool, Tensor] = {}
        """The sums over this step's outputs, for scalars (True) and the others."""
        self._parameter_norms: dict[Tensor, Tensor] = {}
        self._gradient_hooks: list[Handle] = []
        self._samples = 0
        self._is_unknown = False
        self.attach()

    def _register(self) -> list[Handle]:
        return [self._model.register_forward_hook(EagerHook(self._after_call, self._is_needed))]

    def _is_needed(self) -> bool:
        return not torch.compiler.is_compiling() and self.is_active and torch.is_grad_enabled()

    def stop(self) -> None:
        """Stop estimating: the loss is known, or its first steps are over."""
        self._is_attached = False  # removing the hook now would make torch.compile compile the model again
        while self._gradient_hooks:
            self._gradient_hooks.pop().remove()

    def _after_call(self, _model: nn.Module, _args: Any, outputs: Any) -> None:
        for output in find_tensors(outputs):
            if output.requires_grad and not _is_transformed(output):
                output.register_hook(partial(self._add_output, None if output.dim() else output.detach().clone()))

    def _add_output(self, scalar: Tensor | None, gradient: Tensor | None) -> None:
        # A backward pass that builds a graph is part of the loss, such as a gradient penalty.
        if gradient is None or not self._is_attached or torch.is_grad_enabled():
            return
        norm = _norm(gradient if scalar is None else gradient * scalar)
        self._output_norms[scalar is not None] = norm + self._output_norms.get(scalar is not None, 0)
        if scalar is None and not gradient.is_nested:
            self._samples = max(self._samples, len(gradient))
        if not self._gradient_hooks:
            trained = [parameter for parameter in self._model.parameters() if parameter.requires_grad]
            self._gradient_hooks = [
                parameter.register_post_accumulate_grad_hook(self._measure) for parameter in trained
            ]

    def _measure(self, parameter: Tensor) -> None:
        assert parameter.grad is not None
        self._parameter_norms[parameter] = _norm(parameter.grad)

    @torch.no_grad()
    def before_step(self) -> None:
        """Give `auto` the estimate for this step. After the first steps, say if it matters, and stop."""
        if not self._is_attached:
            return
        if self._auto.steps < PROBE_EVERY:
            self._observe()
        elif self._auto.steps >= 2 * PROBE_EVERY:  # by now `auto` has read the first losses from the device
            self._warn_if_uncertain()
            self.stop()

    def _observe(self) -> None:
        outputs, self._output_norms = self._output_norms, {}
        before, self._parameter_norms = self._parameter_norms, {}
        after = [_norm(parameter.grad) for parameter in before if parameter.grad is not None]
        self._is_unknown = not outputs or not after
        if self._is_unknown:
            return
        device = after[0].device
        factor = _total(after, device) / _total(list(before.values()), device)
        estimate = torch.stack([norm.to(device) for norm in outputs.values()]).max() * factor
        # The gradient at features is larger than that at logits. Only a sum grows with the number of samples.
        is_ordinary = (estimate > MEAN_LOSSES[0]) & (estimate < max(MEAN_LOSSES[1], self._samples / 2))
        self._auto.observe_loss(torch.where(is_ordinary, DEFAULT_LOSS, estimate))

    def _warn_if_uncertain(self) -> None:
        loss = self._auto.probe.loss
        if self._is_unknown or loss != DEFAULT_LOSS:
            verb = "assumes" if loss == DEFAULT_LOSS else "estimates"
            self._warn(
                f"auto chooses the learning rate from the initial loss, and {verb} that this was about {loss:.2g}; if "
                f"it was not, take the loss from run.loss(outputs, targets), with prepare(..., criterion=...)"
            )


def _is_transformed(tensor: Tensor) -> bool:
    """Return whether a tensor belongs to a transform of torch.func. Such tensors have no storage."""
    try:
        tensor.untyped_storage()
    except (RuntimeError, NotImplementedError):
        return True
    return False


def _norm(gradient: Tensor) -> Tensor:
    return gradient.detach().to_dense().abs().sum(dtype=torch.float32)


def _total(norms: list[Tensor], device: torch.device) -> Tensor:
    return torch.stack([norm.to(device) for norm in norms]).sum()
