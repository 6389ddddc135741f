"""The model's inputs under a custom task, whose batch may be a trajectory or a structure with its forces.

They are the arguments of the model's first call within the task's loss.
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from structlearn.hpc.data.reading.rng import seeded_beside_readers
from structlearn.hpc.task.loss_reduction import preserve_loss_state
from structlearn.tasks.attribute_mover import AttributeMover
from structlearn.tasks.batch_tree import Batch, iter_tensors, map_tensors
from structlearn.tasks.stored_batch import from_stored, to_stored
from structlearn.torch_utils.example_inputs import Example, KeywordArguments
from structlearn.torch_utils.restore_state import trial_pass


class _ModelCalled(BaseException):
    """Ends a loss at its first call of the model. It is no `Exception`, which the task might catch."""


@dataclass(frozen=True)
class TaskTrial:
    """Runs the loss of a user's task, and leaves the task and the random generators as they are.

    Attributes:
        user: the task.
        device: the run's device.
        deadline_s: how long to wait for threads that read data, with which it shares the generators.
    """

    user: Any
    device: torch.device
    deadline_s: float

    def run(self, model: nn.Module, batch: Batch, device: torch.device) -> None:
        """Compute the loss of a copy of a batch on a device, with the same random numbers on all ranks."""
        copied = map_tensors(lambda tensor: tensor.to(device, copy=True), batch)
        with (
            seeded_beside_readers(0, self.device, self.deadline_s),
            trial_pass(model),
            preserve_loss_state(self.user, self.device),
        ):
            AttributeMover().call(self.user, "loss", device, model, copied)

    def first_call(self, model: nn.Module, batch: Batch, device: torch.device) -> Example | None:
        """Return the arguments with which the loss first gives the model samples; None if it fails, or never does."""
        calls: list[Example] = []

        def record(_: nn.Module, positional: tuple[Any, ...], keywords: dict[str, Any]) -> None:
            if (first := next(iter_tensors((positional, keywords)), None)) is not None and not first.numel():
                return  # a mask has selected no sample
            calls.append(_as_example(*map_tensors(_plain_copy, (positional, keywords))))
            raise _ModelCalled

        # The task's trial reports its errors.
        with model.register_forward_pre_hook(record, prepend=True, with_kwargs=True), suppress(_ModelCalled, Exception):
            self.run(model, batch, device)
        return calls[0] if calls else None

    def host_example(self, model: nn.Module, batch: Batch) -> Example | None:
        """Return :meth:`first_call` for a model on the host; None also if a checkpoint could not give it back.

        The task may join the batch with tensors on the device. Keyword arguments that no checkpoint holds, such as
        functions, are left to the model's defaults.
        """
        for device in dict.fromkeys((torch.device("cpu"), self.device)):
            if (found := self.first_call(model, batch, device)) is not None:
                on_host: Example = map_tensors(Tensor.cpu, _with_storable_keywords(found))
                return on_host if _is_storable(on_host) else None
        return None


def _with_storable_keywords(example: Example) -> Example:
    if isinstance(example, Mapping):
        return {name: value for name, value in example.items() if _is_storable(value)}
    if isinstance(example, tuple) and example and isinstance(example[-1], KeywordArguments):
        return _as_example(example[:-1], {name: value for name, value in example[-1].items() if _is_storable(value)})
    return example


def _is_storable(value: Any) -> bool:
    if isinstance(value, Mapping | tuple | list):
        return all(map(_is_storable, value.values() if isinstance(value, Mapping) else value))
    return value is None or (not isinstance(value, np.ndarray) and to_stored(value) is not None)


def _plain_copy(tensor: Tensor) -> Tensor:
    """Return a copy without a graph. Within `vmap`, it has all samples."""
    return torch.func.debug_unwrap(tensor.detach().clone())


def _as_example(positional: tuple[Any, ...], keywords: dict[str, Any]) -> Example:
    if keywords:
        return (*positional, KeywordArguments(keywords)) if positional else keywords
    return positional[0] if len(positional) == 1 and isinstance(positional[0], Tensor) else positional


def store_inputs(inputs: Example | None) -> dict[str, Any]:
    """Return a model's inputs as a checkpoint can hold them."""
    ends_in_keywords = isinstance(inputs, tuple) and any(isinstance(last, KeywordArguments) for last in inputs[-1:])
    return {"values": to_stored(inputs), "ends_in_keywords": ends_in_keywords}


def restore_inputs(stored: Mapping[str, Any]) -> Example:
    """Return the inputs that :func:`store_inputs` was given."""
    inputs = from_stored(stored["values"])
    example: Example = (*inputs[:-1], KeywordArguments(inputs[-1])) if stored["ends_in_keywords"] else inputs
    return example
