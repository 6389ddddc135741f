"""A custom loss function, named by the section ``loss``."""

import inspect
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor, nn

from structlearn.hpc.config.sections.custom_code import Loss
from structlearn.hpc.config.sections.data_common import ChannelAxis
from structlearn.hpc.config.user_code import (
    call_user_function,
    describe_user_error,
    load_user_function,
)
from structlearn.hpc.data.standardization import TargetScaler
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.task.given_modules import copy_given_module
from structlearn.hpc.task.relative_l2 import RelativeL2Loss
from structlearn.regularizers.label_smoothing import IGNORE_INDEX
from structlearn.tasks.attribute_mover import AttributeMover
from structlearn.tasks.batch_tree import describe_tree, iter_tensors
from structlearn.tasks.objective import CLASSES_SECOND
from structlearn.torch_utils.train_eval_modes import eval_modules, set_train_mode

_UNTOUCHED_ADVICE: Final = (
    ". A loss gets outputs and targets untouched; loss.align: true gives it the logits and the shapes of the built-in "
    "loss, and data.encode_targets: true classes from 0"
)
_TENSOR_OPTIONS: Final = ("weight", "pos_weight")
"""Options of torch's losses that must be tensors, and that a configuration gives as lists."""


class CustomLoss:
    """Wraps a user's loss function or object, and checks what it returns.

    Args:
        name: ``package.module:function``, for error messages.
        function: called with outputs and targets.
        flatten: whether to pass the positions of sequences as samples.
        one_hot: whether to pass classes as one-hot rows, to a function that gets soft labels in training.
        advice: the end of the message if the function fails.

    Attributes:
        name: the argument `name`.
        function: the user's function or object, which may have state.
    """

    def __init__(
        self,
        name: str,
        function: Callable[[Any, Any], Any],
        *,
        flatten: bool = False,
        one_hot: bool = False,
        advice: str = "",
    ) -> None:
        self.name, self.function, self._flatten, self._one_hot = name, function, flatten, one_hot
        self._mover, self._advice = AttributeMover(), advice

    @property
    def definition(self) -> object:
        """The function without its options, or the object's class."""
        if isinstance(self.function, partial):
            return self.function.func
        return self.function if inspect.isroutine(self.function) else type(self.function)

    def __call__(self, outputs: Any, targets: Any) -> Tensor:
        """Return the loss, a scalar, without synchronizing with the device.

        Raises:
            RunError: the function fails, or does not return a differentiable scalar.
        """
        if self._flatten and outputs.dim() == 3 and targets.shape[:2] == outputs.shape[:2]:
            outputs, targets = outputs.flatten(0, 1), targets.flatten(0, 1)
        if self._one_hot and not targets.is_floating_point():
            targets = (targets[..., None] == torch.arange(outputs.shape[-1], device=targets.device)).to(outputs.dtype)
        try:
            loss = self._mover.call(self.function, "__call__", _device_of(outputs, targets), outputs, targets)
        except Exception as error:
            if isinstance(error, RuntimeError) and type(error) is not RuntimeError:  # a device that is full, say
                raise
            shapes = f"the outputs {describe_tree(outputs)} and the targets {describe_tree(targets)}"
            padded = any(each.is_cpu and bool((each.long() == IGNORE_INDEX).any()) for each in iter_tensors(targets))
            advice = f"; targets of {IGNORE_INDEX} mark padding or a missing label: mask them out in the loss" * padded
            raise RunError(
                f"loss.name: {self.name} failed with {shapes}: {describe_user_error(error)}{advice or self._advice}"
            ) from error
        if not isinstance(loss, Tensor) or loss.numel() != 1:
            got = f"a tensor {tuple(loss.shape)}" if isinstance(loss, Tensor) else type(loss).__name__
            raise RunError(
                f"loss.name: {self.name} returned {got}, but a loss is one number; return its mean over the batch"
            )
        if torch.is_grad_enabled() and not loss.requires_grad:
            raise RunError(
                f"loss.name: {self.name} returned a loss without gradients; compute it from the outputs by operations "
                f"of torch that have them (not detach, argmax, comparisons or numpy)"
            )
        return loss.reshape(())


def _device_of(*trees: Any) -> torch.device:
    return next((tensor.device for tensor in iter_tensors(trees)), torch.device("cpu"))


def build_custom_loss(
    section: Loss | None,
    device: torch.device,
    task: str = "",
    *,
    one_hot: bool = False,
    dtype: torch.dtype = torch.float32,
    user: Any = None,
    scaler: TargetScaler | None = None,
    field_axis: ChannelAxis = None,
) -> CustomLoss | RelativeL2Loss | None:
    """Build the configured loss; return None if the task's default loss is used.

    Args:
        section: the section `loss`.
        device: where it runs.
        task: the kind of the targets.
        one_hot: whether training has soft labels, and scores have classes.
        dtype: the type of the weights that one of torch's losses gets as lists.
        user: the loss's object, if an earlier call has built it.
        scaler: by which targets are standardized. `relative_l2` undoes that.
        field_axis: the axis of the targets' fields, for `relative_l2`.

    Raises:
        ConfigError: the loss cannot be loaded, or is not for this task.
    """
    if section is None:
        return None
    if section.is_built_in:
        if task not in {"", "regression"}:
            raise ConfigError(
                f"loss: {section.name} is for a regression, but the task is {task}; leave it out, or if the targets "
                f"are quantities, set data.task: regression"
            )
        return RelativeL2Loss(scaler and scaler.to(device), field_axis)
    function = load_user_function("loss", section)
    options: dict[str, Any] = dict(section.options)
    if str(getattr(function, "__module__", "")).startswith("torch.nn."):
        given = [key for key in _TENSOR_OPTIONS if options.get(key) is not None]
        options |= {key: _option_to_tensor(key, options[key], device, dtype) for key in given}
    flatten = section.align and task == "sequence" and function in CLASSES_SECOND
    made = function
    if isinstance(function, type):
        made = call_user_function("loss", section, {}, options) if user is None else user
    elif isinstance(function, nn.Module):
        made = copy_given_module("loss", function) if user is None else user
    if isinstance(made, nn.Module):
        set_train_mode(made.to(device), eval_modules(made))
    if options and not isinstance(function, type):
        made = partial(function, **options)
    advice = "" if section.align else _UNTOUCHED_ADVICE
    return CustomLoss(section.name, made, flatten=flatten, one_hot=one_hot and section.align, advice=advice)


def _option_to_tensor(key: str, values: Any, device: torch.device, dtype: torch.dtype) -> Tensor:
    try:
        return torch.tensor(values, dtype=dtype, device=device)
    except TypeError, ValueError:
        raise ConfigError(f"loss.{key}: got {values!r}; give a list of numbers, one for each class") from None
