"""Check a model before the first step: does it take this batch size, and do its outputs fit the task?"""

from collections.abc import Iterator, Mapping
from typing import Any, Final

import torch
from torch import Tensor, nn

from structlearn.hpc.config.model import Custom
from structlearn.hpc.config.root import Config
from structlearn.hpc.data.chance import seeded
from structlearn.hpc.errors import ConfigError
from structlearn.hpc.files.snapshot import storable
from structlearn.methods.method import Task
from structlearn.structure.example import moved
from structlearn.structure.trial import copied

_AXES: Final[Mapping[Task, tuple[str, ...]]] = {
    "classification": ("samples",),
    "sequence": ("samples", "places"),
    "regression": ("samples",),
}
"""Axes of the outputs before the last one; a regression may have more, if its targets do."""


def check_network(config: Config, model: nn.Module, example: Tensor, task: Task, outputs: int) -> None:
    """Check a model's outputs on an example batch. The model is not modified; a meta-device copy is tried first.

    What cannot be tried on this host (a model that needs a GPU, say) is left to the first step. So is any error that is
    not about the batch size, because the example is all zeros.

    Args:
        config: the run.
        model: the model, on the host, before methods change it.
        example: inputs of two samples; only their shape and dtype matter.
        task: what the model is trained for.
        outputs: number of outputs that the task needs.

    Raises:
        ConfigError: the model cannot be trained as configured.
    """
    _check_state(config, model)
    own, size = isinstance(config.model, Custom), min(config.data.batch_size, len(example))
    if not own and size > 1:
        return
    for answer in _answers(model, example[:size]):
        if own and (wrong := _wrong(answer, size, task, outputs, free=config.loss is not None)):
            shape = ", ".join([*_AXES[task], str(outputs)])
            raise ConfigError(
                f"model.name: {config.model.name} answers with {wrong}, but one tensor of the shape ({shape}) is "
                f"needed; return that alone from its forward"
            )


def example_output(model: nn.Module, example: Tensor) -> Tensor | None:
    """Return a tensor with the shape and type of one sample's output; None if the model cannot be tried here."""
    output = next(_answers(model, example), None)
    return output[0].to("meta") if isinstance(output, Tensor) and output.dim() > 1 else None


def _check_state(config: Config, model: nn.Module) -> None:
    """Raise ConfigError if the first checkpoint would fail on a network's state."""
    try:
        storable({name: value for name, value in model.state_dict().items() if not nn.parameter.is_lazy(value)})
    except TypeError as error:
        raise ConfigError(
            f"model.name: {config.model.name}: {error}; a state_dict may hold dense and sparse tensors that are not "
            f"quantized, numbers, text, None, and lists, tuples and dicts of these: convert the value, or leave it out "
            f"(a buffer: persistent=False)"
        ) from error


def _answers(model: nn.Module, inputs: Tensor) -> Iterator[Any]:
    """Yield the model's outputs in training mode and in evaluation mode, where it can be called on this host."""
    for training in (True, False):
        for device in ("meta", None):
            try:
                with torch.no_grad(), seeded(0):
                    answer = copied(model, device, training=training)(*moved((inputs,), device or "cpu"))
            except Exception as error:
                if "more than 1 value per channel when training" in str(error) and len(inputs) == 1:
                    raise ConfigError(
                        "data.batch_size: 1 sample in a batch leaves the network's BatchNorm no variance to normalise "
                        "by; set data.batch_size to 2 or more, or take a network without BatchNorm"
                    ) from error
            else:
                yield answer
                break


def _wrong(answer: Any, size: int, task: Task, outputs: int, *, free: bool) -> str | None:
    """Return what is wrong with an output, or None. With `free` (a custom loss), extra axes are allowed."""
    if isinstance(answer, Mapping):
        return f"a {type(answer).__name__} ({', '.join(map(str, answer))})"
    if isinstance(answer, tuple | list):
        return f"a {type(answer).__name__} of {len(answer)}"
    if not isinstance(answer, Tensor):
        return f"an object of the type {type(answer).__name__}"
    axes = len(_AXES[task]) + 1
    fits = answer.dim() >= 2 and len(answer) == size and answer.shape[-1] >= outputs
    if fits and (free or (answer.shape[-1] == outputs if task == "regression" else answer.dim() == axes)):
        return None
    return f"the shape {tuple(answer.shape)} to {size} sample{'s' * (size > 1)}"
