"""A custom loss function, named by the section ``loss``."""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor, nn

from structlearn.hpc.config.sections.custom_code import Loss
from structlearn.hpc.config.user_code import (
    call_user_function,
    describe_user_error,
    load_user_function,
)
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.regularizers.label_smoothing import IGNORE_INDEX
from structlearn.tasks.attribute_mover import AttributeMover
from structlearn.tasks.objective import CLASSES_SECOND

_TENSOR_OPTIONS: Final = ("weight", "pos_weight")
"""Options of torch's losses that must be tensors, and that a configuration gives as lists."""


class CustomLoss:
    """Wraps a user's loss function or object, and checks what it returns.

    Args:
        name: ``package.module:function``, for error messages.
        function: called with outputs and targets.
        flatten: whether to pass the positions of sequences as samples.
        one_hot: whether to pass classes as one-hot rows, to a function that gets soft labels in training.

    Attributes:
        function: the user's function or object, which may have state.
    """

    def __init__(
        self, name: str, function: Callable[[Tensor, Tensor], Any], *, flatten: bool = False, one_hot: bool = False
    ) -> None:
        self._name, self.function, self._flatten, self._one_hot = name, function, flatten, one_hot
        self._mover = AttributeMover()

    def __call__(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the loss, a scalar, without synchronizing with the device.

        Raises:
            RunError: the function fails, or does not return a differentiable scalar.
        """
        if self._flatten and outputs.dim() == 3 and targets.shape[:2] == outputs.shape[:2]:
            outputs, targets = outputs.flatten(0, 1), targets.flatten(0, 1)
        if self._one_hot and not targets.is_floating_point():
            targets = (targets[..., None] == torch.arange(outputs.shape[-1], device=targets.device)).to(outputs.dtype)
        try:
            loss = self._mover.call(self.function, "__call__", targets.device, outputs, targets)
        except Exception as error:
            if isinstance(error, RuntimeError) and type(error) is not RuntimeError:  # a device that is full, say
                raise
            shapes = f"outputs {tuple(outputs.shape)} and {targets.dtype} targets {tuple(targets.shape)}"
            padded = not targets.is_floating_point() and targets.is_cpu and bool((targets == IGNORE_INDEX).any())
            advice = f"; targets of {IGNORE_INDEX} mark padding or a missing label: mask them out in the loss" * padded
            raise RunError(
                f"loss.name: {self._name} failed with {shapes}: {describe_user_error(error)}{advice}"
            ) from error
        if not isinstance(loss, Tensor) or loss.dim():
            got = f"a tensor {tuple(loss.shape)}" if isinstance(loss, Tensor) else type(loss).__name__
            raise RunError(
                f"loss.name: {self._name} returned {got}, but a loss is one number, a tensor without axes; return its "
                f"mean over the batch"
            )
        if torch.is_grad_enabled() and not loss.requires_grad:
            raise RunError(
                f"loss.name: {self._name} returned a loss without gradients; compute it from the outputs by operations "
                f"of torch that have them (not detach, argmax, comparisons or numpy)"
            )
        return loss


def build_custom_loss(
    section: Loss | None, device: torch.device, task: str = "", *, one_hot: bool = False
) -> CustomLoss | None:
    """Build the configured custom loss for a task; return None if the task's default loss is used.

    Raises:
        ConfigError: the loss cannot be loaded, or has parameters, which nothing would train.
    """
    if section is None:
        return None
    function = load_user_function("loss", section)
    options: dict[str, Any] = dict(section.options)
    if str(getattr(function, "__module__", "")).startswith("torch.nn."):
        options |= {
            key: _option_to_tensor(key, options[key], device) for key in _TENSOR_OPTIONS if options.get(key) is not None
        }
    flatten = task == "sequence" and function in CLASSES_SECOND
    if not isinstance(function, type):
        return CustomLoss(section.name, partial(function, **options), flatten=flatten, one_hot=one_hot)
    made = call_user_function("loss", section, {}, options)
    if isinstance(made, nn.Module):
        if any(each.requires_grad for each in made.parameters()):
            raise ConfigError(
                f"loss.name: {section.name} has parameters, but a run trains those of its network alone; put them there"
            )
        made = made.to(device)
    return CustomLoss(section.name, made, flatten=flatten, one_hot=one_hot)


def _option_to_tensor(key: str, values: Any, device: torch.device) -> Tensor:
    try:
        return torch.tensor(values, dtype=torch.float32, device=device)
    except TypeError, ValueError:
        raise ConfigError(f"loss.{key}: got {values!r}; give a list of numbers, one for each class") from None
