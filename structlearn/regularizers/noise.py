"""Regularizers that add noise in training.

Noise on inputs, weights and labels is a standard regularizer. Noise behind BatchNorms undoes their stable
means and variances (Santurkar et al. 2018).
"""

from collections.abc import Iterable, Mapping
from typing import Any, ClassVar

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.utils._pytree import tree_leaves, tree_map_only

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.checks import check_count, check_positive, check_share
from structlearn.arguments.method_defaults import IGNORE_INDEX
from structlearn.regularizers.output_layer import are_probabilities, find_output_layer
from structlearn.regularizers.regularizer import Regularizer, has_hook_of, remove_hooks
from structlearn.regularizers.shadow import WEIGHT_LAYERS, Shadow, Shadowed, chosen
from structlearn.sparse.prunable_layers import copy_axes
from structlearn.torch_utils.example_inputs import LABEL_KEYS
from structlearn.torch_utils.recomputation import will_be_differentiated


class InputNoise(Regularizer):
    """Normal noise on the model's inputs.

    Args:
        model: The model. All tensors among its positional arguments must hold floating-point numbers. If there are
            none, floating-point tensors get noise that are given by name, or in a list or dict; but not
            `labels` and attention masks.
        deviation: The noise's standard deviation, in the inputs' own units.

    Raises:
        ValueError: the deviation is below 0, or the model has noise on its inputs already. When the model is
            called: an input holds integers.
    """

    def __init__(self, model: nn.Module, deviation: float) -> None:
        super().__init__(model)
        self.deviation = check_positive("deviation", deviation, zero=True)
        if has_hook_of(model, _InputNoiseHook):
            raise ValueError("this model has noise on its inputs already; attach it once")
        model.register_forward_pre_hook(_InputNoiseHook(self.deviation).before, with_kwargs=True)

    def remove(self) -> None:
        """Remove the hook."""
        remove_hooks(self.model, _InputNoiseHook)


def has_numbers(inputs: Any) -> bool:
    """Return whether a model's inputs have a floating-point tensor that :class:`InputNoise` can add noise to."""
    inputs = _without_labels_and_masks(inputs) if isinstance(inputs, Mapping) else inputs
    leaves = tree_leaves(inputs)
    return any(isinstance(each, Tensor) and each.is_floating_point() for each in leaves) or not any(
        isinstance(each, Tensor) for each in leaves
    )  # without tensors, they may be inside an object


def _without_labels_and_masks(named: Mapping[str, Any]) -> dict[str, Any]:
    return {key: each for key, each in named.items() if key not in LABEL_KEYS and "attention_mask" not in str(key)}


class _InputNoiseHook:
    def __init__(self, deviation: float) -> None:
        self._deviation = deviation

    def before(self, model: nn.Module, inputs: tuple[Any, ...], named: dict[str, Any]) -> Any:
        """Add noise to the inputs when the model is called in training."""
        if not model.training:
            return None
        if any(isinstance(each, Tensor) for each in inputs):
            return tuple(self._add_noise(each) for each in inputs), named
        given = inputs, _without_labels_and_masks(named)
        if not has_numbers(given):
            raise ValueError(
                "noise on inputs is for floating-point numbers, and this model is given none; use dropout or noise on "
                "weights instead"
            )
        inputs, noisy = tree_map_only(Tensor, lambda x: self._add_noise(x) if x.is_floating_point() else x, given)
        return inputs, {**named, **noisy}

    def _add_noise(self, given: Any) -> Any:
        if not isinstance(given, Tensor):
            return given
        if not given.is_floating_point():
            raise ValueError(
                f"noise on inputs is for floating-point numbers, and this model is given {given.dtype} (symbols, "
                f"say); use dropout or noise on weights instead"
            )
        return torch.randn_like(given).mul_(self._deviation).add_(given)


class WeightNoise(Shadowed):
    """Normal noise on weights: new for each batch, the same for all of its examples.

    The weight gets the gradient of the noisy weight. Evaluation uses the weight without noise.

    Args:
        model: The model.
        deviation: The noise's standard deviation, as a fraction of the root mean square of each layer's weight, since
            the size of weights differs between layers. No gradient flows through the root mean square.
        relative: False for a deviation in the weights' own units.
        layers: Names of linear layers, convolutions, or Alrao's heads; by default all of these.

    Raises:
        ValueError: the deviation is below 0, or a layer's weight cannot be changed.
    """

    def __init__(
        self, model: nn.Module, deviation: float, *, relative: bool = True, layers: Iterable[str] | None = None
    ) -> None:
        self.deviation = check_positive("deviation", deviation, zero=True)
        self.relative = relative
        names = chosen(model, layers, WEIGHT_LAYERS, "noise on weights")
        super().__init__(model, names, _WeightNoiseHooks(self.deviation, relative))


class _WeightNoiseHooks(Shadow):
    def __init__(self, deviation: float, relative: bool) -> None:
        super().__init__()
        self._deviation, self._relative = deviation, relative

    def changed(self, layer: nn.Module, weight: Tensor) -> Tensor:
        """Return the weight with noise."""
        noise = torch.randn_like(weight, requires_grad=False).mul_(self._deviation)
        if self._relative:
            squares = weight.detach().square()  # Alrao's heads one by one, since some may be lost
            axes = tuple(range(copy_axes(layer), weight.dim()))
            noise.mul_(squares.mean(axes, keepdim=True).sqrt())
        return weight + noise


class LabelNoise(Regularizer):
    """Noise on targets in training.

    For classes, a label becomes another class with probability `rate`. All other classes are equally likely, so the
    rate is exactly the expected fraction of wrong labels. Negative labels, which losses ignore, stay. Where targets are
    probabilities, those of all classes of an example move on by the same number of classes. For regression the noise is
    normal.

    Args:
        model: The model.
        rate: The probability that a class label is wrong.
        deviation: The standard deviation of the noise on regression targets, in their own units: one for all, or a
            tensor with one for each. Give either this or the rate.
        classes: The number of classes; by default that of the output layer.
        axis: The axis of the classes in the model's output, if `classes` is given.

    Raises:
        ValueError: both or neither of rate and deviation are given, one is out of range, or there are fewer than two
            classes. In :meth:`targets`: the targets are of the other kind.
    """

    def __init__(
        self,
        model: nn.Module,
        rate: float | None = None,
        *,
        deviation: float | Tensor | None = None,
        classes: int | None = None,
        axis: int = -1,
    ) -> None:
        super().__init__(model)
        if (rate is None) == (deviation is None):
            raise ValueError(
                f"noise on labels needs either a rate (for classes) or a deviation (for regression), got {rate} and "
                f"{deviation}"
            )
        self.rate, self.classes, self._axis = 0.0, 0, axis
        self.deviation: float | Tensor = 0.0
        if deviation is not None:
            least = float(deviation.min()) if isinstance(deviation, Tensor) else deviation
            check_positive("deviation", least, zero=True)
            self.deviation = deviation
        if rate is not None:
            if not 0 <= rate <= 1:
                raise ValueError(f"rate must be from 0 to 1, got {rate!r}")
            self.rate = float(rate)
            if classes is None:
                output = find_output_layer(model)
                classes, self._axis = output.classes, output.axis
            self.classes = check_count("classes", classes)
            if self.classes < 2:
                raise ValueError(
                    f"noise on labels needs at least 2 classes, got {self.classes}; use a deviation instead"
                )

    def targets(self, targets: Tensor) -> Tensor:
        """Return a noisy copy in training, otherwise the targets themselves."""
        if not self.model.training:
            return targets
        if self.classes and are_probabilities(targets, self.classes, self._axis):
            return self._shift_probabilities(targets)
        if targets.is_floating_point() == bool(self.classes):
            wanted = "whole numbers, the right classes" if self.classes else "floating-point numbers"
            other = "a deviation instead of a rate" if self.classes else "a rate instead of a deviation"
            raise ValueError(f"this noise on labels is for targets of {wanted}, got {targets.dtype}; give {other}")
        if not self.classes:
            if isinstance(self.deviation, Tensor) and self.deviation.device != targets.device:
                self.deviation = self.deviation.to(targets.device)  # once
            return torch.randn_like(targets).mul_(self.deviation).add_(targets)
        shift, wrong = self._draw_shifts(targets.shape, targets.device)
        return torch.where(wrong & (targets >= 0), (targets + shift.to(targets.dtype)) % self.classes, targets)

    def _draw_shifts(self, shape: torch.Size, device: torch.device) -> tuple[Tensor, Tensor]:
        """Return by how many classes each label would move on, and whether it does."""
        shift = torch.randint(1, self.classes, shape, device=device)
        return shift, torch.rand(shape, device=device) < self.rate

    def _shift_probabilities(self, probabilities: Tensor) -> Tensor:
        """Return probabilities of which some belong to other classes."""
        classes_last = probabilities.movedim(self._axis, -1)
        shift, wrong = self._draw_shifts(classes_last.shape[:-1], classes_last.device)
        before = torch.arange(self.classes, device=classes_last.device) - (shift * wrong).unsqueeze(-1)
        return classes_last.gather(-1, before % self.classes).movedim(-1, self._axis)

    def remove(self) -> None:
        """Turn the noise off; nothing is attached to the model."""
        self.rate, self.deviation = 0.0, 0.0


class BinaryLabelNoise(Regularizer):
    """Noise on the targets of a multi-label task: each y becomes 1 - y with some probability. Targets of -100 stay.

    Args:
        model: A model with a logit for each label.
        rate: The probability that a label is wrong.

    Raises:
        ValueError: the rate is not in [0, 1).
    """

    def __init__(self, model: nn.Module, rate: float) -> None:
        super().__init__(model)
        self.rate = check_share("rate", rate, zero=True)

    def targets(self, targets: Tensor) -> Tensor:
        """Return a noisy copy in training, otherwise the targets themselves."""
        if not self.model.training or not self.rate:
            return targets
        targets = targets if targets.is_floating_point() else targets.float()
        wrong = torch.rand(targets.shape, device=targets.device) < self.rate
        return torch.where(wrong & (targets != IGNORE_INDEX), 1 - targets, targets)

    def remove(self) -> None:
        """Turn the noise off; nothing is attached to the model."""
        self.rate = 0.0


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
        if not (norm.training and will_be_differentiated()):
            return None
        samples = (*output.shape[:2], *[1] * (output.dim() - 2))
        units = samples[1:]
        shift = output.new_empty(units).uniform_(-self._shift, self._shift)
        scale = output.new_empty(units).uniform_(1, self._scale)
        shift = shift + output.new_empty(samples).uniform_(-self._spread, self._spread)
        scale = scale + self._spread * output.new_empty(samples).normal_()
        return torch.addcmul(shift, output, scale)
