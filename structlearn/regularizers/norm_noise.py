"""Noise behind BatchNorms, which undoes their stable means and variances (Santurkar et al. 2018)."""

from __future__ import annotations

from typing import Any, ClassVar

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.checks import check_positive
from structlearn.regularizers.regularizer import Regularizer, has_hook_of, remove_hooks


class NormNoise(Regularizer):
    """A random scale and shift on the outputs of all BatchNorms, from another distribution in each step.

    In each step each unit draws a mean shift from U(-shift, shift) and a mean scale from U(1, scale). Each sample then
    draws its own for that unit: the shift from U(-spread, spread) around its mean, the scale from a normal distribution
    with the deviation `spread`. So the next layer never sees the same distribution twice. If the model trains as well
    as without, stable distributions are not what BatchNorm helps by.

    There is no noise in evaluation, nor without gradients: then statistics are gathered, and nothing is learned.

    Args:
        model: The model.
        shift: The largest mean shift.
        scale: The largest mean scale, at least 1.
        spread: How far samples differ from their unit's means.

    Raises:
        ValueError: a number is out of range, or the model has no BatchNorm, or has this noise already.
    """

    def __init__(
        self,
        model: nn.Module,
        shift: float = defaults.NORM_NOISE_SHIFT,
        scale: float = defaults.NORM_NOISE_SCALE,
        spread: float = defaults.NORM_NOISE_SPREAD,
    ) -> None:
        super().__init__(model)
        if check_positive("scale", scale) < 1:
            raise ValueError(f"scale must be at least 1, got {scale!r}; 1 leaves the mean scale as it is")
        noise = _NormNoiseHook(
            check_positive("shift", shift, zero=True), scale, check_positive("spread", spread, zero=True)
        )
        self._norms = [layer for layer in model.modules() if isinstance(layer, _BatchNorm)]
        if not self._norms:
            raise ValueError("this noise acts behind BatchNorms, and this model has none; add some, or leave it out")
        if any(has_hook_of(norm, _NormNoiseHook) for norm in self._norms):
            raise ValueError("this model has noise behind its BatchNorms already; attach it once")
        for norm in self._norms:
            norm.register_forward_hook(noise.after)

    def remove(self) -> None:
        """Remove the hooks."""
        for norm in self._norms:
            remove_hooks(norm, _NormNoiseHook)


class _NormNoiseHook:
    structural: ClassVar = False

    def __init__(self, shift: float, scale: float, spread: float) -> None:
        self._shift, self._scale, self._spread = shift, scale, spread

    def after(self, norm: nn.Module, _: Any, output: Tensor) -> Tensor | None:
        """Scale and shift a BatchNorm's output, (samples, units, ...); all positions of a map alike."""
        if not (norm.training and torch.is_grad_enabled()):
            return None
        samples = (*output.shape[:2], *[1] * (output.dim() - 2))
        units = samples[1:]
        shift = output.new_empty(units).uniform_(-self._shift, self._shift)
        scale = output.new_empty(units).uniform_(1, self._scale)
        shift = shift + output.new_empty(samples).uniform_(-self._spread, self._spread)
        scale = scale + self._spread * output.new_empty(samples).normal_()
        return torch.addcmul(shift, output, scale)
