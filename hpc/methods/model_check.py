"""Check a model before the first step: does it take this batch size, and do its outputs fit the task?"""

from collections.abc import Iterator, Mapping
from typing import Any, Final

import torch
from torch import Tensor, nn

from structlearn.hpc.config.checks.model_checks import adds_batch_norms
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.model import CustomModel
from structlearn.hpc.config.user_code import describe_user_error
from structlearn.hpc.data.reading.rng import seeded_global_rngs
from structlearn.hpc.files.checkpoints.snapshot import flatten_storable
from structlearn.hpc.methods.sharded_analysis import has_long_sequences, shorten_sequences
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.task.task_setup import check_signature, has_plain_loss, needs_trial_batch
from structlearn.methods.method import Task
from structlearn.tasks.batch_tree import Batch
from structlearn.torch_utils.example_inputs import arguments_to_device
from structlearn.torch_utils.model_copy import copy_model
from structlearn.torch_utils.model_outputs import find_logits
from structlearn.torch_utils.state_tree import METADATA_ENTRY, without_unstorable_metadata

_CLASS_ADVICE: Final = (
    ". To number the classes from 0, set data.encode_targets: true, and for quantities data.task: regression"
)
_LEADING_AXES: Final[Mapping[Task, tuple[str, ...]]] = {
    "classification": ("samples",),
    "sequence": ("samples", "positions"),
    "regression": ("samples",),
}
"""Axes of the outputs before the last one; a regression may have more, if its targets do."""


def check_model(config: Config, model: nn.Module, example: Batch, task: Task, outputs: int) -> bool:
    """Check a model's outputs on an example batch. The model is not modified; a meta-device copy is tried first.

    An error of the model is not reported here, unless it is about the batch size: the model may need a GPU, or other
    values than the example's zeros.

    Args:
        config: the run.
        model: the model, on the host, before methods change it.
        example: inputs of two samples, of which only shape and dtype matter; or a batch, if it is a tree. Then only the
            signature is checked here, and the task tries the model later.
        task: what the model is trained for.
        outputs: number of outputs that the task needs.

    Returns:
        Whether it should be tried on a real batch, on its device: it has failed, or was given only short sequences.

    Raises:
        ConfigError: the model cannot be trained as configured.
    """
    _check_state_storable(config, model)
    if needs_trial_batch(config, task, is_tree=not isinstance(example, Tensor)):
        if config.task is None:
            check_signature(config.model.name, model, example)
        return False
    is_custom, size = isinstance(config.model, CustomModel), min(config.data.batch_size, len(example))
    if not is_custom and size > 1:
        return False
    if is_custom and _fits_when_short(config, model, example[:size], task, outputs):
        return True  # only a real batch shows whether it takes the full length
    failed = True
    for output in _trial_outputs(model, example[:size]):
        failed = False
        if (
            is_custom
            and not has_plain_loss(config)
            and (wrong := _describe_bad_output(output, size, task, outputs, free=config.loss is not None))
        ):
            shape = ", ".join([*_LEADING_AXES[task], str(outputs)])
            raise ConfigError(
                f"model.name: {config.model.name} returns {wrong}, but one tensor of the shape ({shape}) is "
                f"needed; return that from its forward, alone or under `logits`, or give a loss that takes it"
                + _CLASS_ADVICE
                * (task == "classification")
            )
    return failed


def _fits_when_short(config: Config, model: nn.Module, inputs: Tensor, task: Task, outputs: int) -> bool:
    """Return whether long sequences need no pass on the host, because a few tokens give fitting outputs in both modes.

    Short sequences never lead to a refusal: whatever is wrong with them is checked again at the full length.
    """
    if not has_long_sequences(inputs):
        return False
    short = shorten_sequences(inputs)
    try:
        found = list(_trial_outputs(model, short))
    except ConfigError:
        return False
    free = config.loss is not None
    return len(found) == 2 and not any(
        _describe_bad_output(each, len(short), task, outputs, free=free) for each in found
    )


def check_added_norms(config: Config, model: nn.Module, example: Batch) -> None:
    """Raise ConfigError if the BatchNorms that scaling has added to a model get one value for each unit."""
    if config.data.batch_size > 1 or not adds_batch_norms(config) or not isinstance(example, Tensor):
        return
    try:
        next(_trial_outputs(model, example[:1]), None)
    except ConfigError as error:
        raise ConfigError(
            f"data.batch_size: 1 sample in a batch leaves no variance for the BatchNorms that pruning.name: "
            f"{config.pruning.name} adds; set data.batch_size to 2 or more"
        ) from error


def example_output(model: nn.Module, example: Tensor) -> Tensor | None:
    """Return a tensor with the shape and type of one sample's output; None if the model cannot be tried here."""
    output = next(_trial_outputs(model, example), None)
    return output[0].to("meta") if isinstance(output, Tensor) and output.dim() > 1 else None


def _check_state_storable(config: Config, model: nn.Module) -> None:
    """Raise ConfigError if the first checkpoint would fail on a network's state, or would not load."""
    state = model.state_dict()
    try:
        flatten_storable({name: value for name, value in state.items() if not nn.parameter.is_lazy(value)})
    except TypeError as error:
        raise ConfigError(
            f"model.name: {config.model.name}: {error}; a state_dict may hold dense and sparse tensors that are not "
            f"quantized, numbers, text, None, and lists, tuples and dicts of these: convert the value, or leave it out "
            f"(a buffer: persistent=False)"
        ) from error
    stored = without_unstorable_metadata(state)
    if stored is not state:
        try:
            model.load_state_dict(stored)
        except Exception as error:
            raise ConfigError(
                f"model.name: {config.model.name}: its state_dict has an entry {METADATA_ENTRY} that no checkpoint can "
                f"hold, and it does not load without that ({describe_user_error(error)}); put only tensors, numbers "
                f"and text there, or let load_state_dict do without it"
            ) from error


def _trial_outputs(model: nn.Module, inputs: Tensor) -> Iterator[Any]:
    """Yield the model's outputs in training mode and in evaluation mode, where it can be called on this host."""
    for training in (True, False):
        for device in ("meta", None):
            try:
                with torch.no_grad(), seeded_global_rngs(0):
                    output = copy_model(model, device, training=training, lazy=True)(
                        *arguments_to_device((inputs,), device or "cpu")
                    )
            except Exception as error:
                if "more than 1 value per channel when training" in str(error) and len(inputs) == 1:
                    raise ConfigError(
                        "data.batch_size: 1 sample in a batch leaves the network's BatchNorm no variance to normalise "
                        "by; set data.batch_size to 2 or more, or take a network without BatchNorm"
                    ) from error
            else:
                yield output if (logits := find_logits(output)) is None else logits
                break


def _describe_bad_output(output: Any, size: int, task: Task, outputs: int, *, free: bool) -> str | None:
    """Return what is wrong with an output, or None. With `free` (a custom loss), extra axes are allowed."""
    if isinstance(output, Mapping):
        return f"a {type(output).__name__} ({', '.join(map(str, output))})"
    if isinstance(output, tuple | list):
        return f"a {type(output).__name__} of {len(output)}"
    if not isinstance(output, Tensor):
        return f"an object of the type {type(output).__name__}"
    if task == "regression" and output.dim() == 1:  # a single output may lack its axis
        output = output[:, None]
    axes = len(_LEADING_AXES[task]) + 1
    fits = output.dim() >= 2 and len(output) == size and output.shape[-1] >= outputs
    if fits and (free or (output.shape[-1] == outputs if task == "regression" else output.dim() == axes)):
        return None
    return f"the shape {tuple(output.shape)} to {size} sample{'s' * (size > 1)}"
