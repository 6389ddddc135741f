"""From a list of samples to the batch that a task gets, on the host."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import torch
from torch import Tensor

from structlearn.hpc.config.user_code import describe_user_error
from structlearn.hpc.data.custom.arrays import to_input_tensor
from structlearn.hpc.data.custom.masks import MaskEncoding, to_masks
from structlearn.hpc.data.dataset import Task
from structlearn.hpc.data.reading.reader_threads import ReaderThreads
from structlearn.hpc.data.trees.collate import CollateError, make_plain, stack_samples
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.regularizers.label_smoothing import IGNORE_INDEX
from structlearn.tasks.batch_tree import Batch, describe_tree, iter_tensors, label_key, map_tensors, split_batch


def is_tensor_pair(batch: Batch) -> bool:
    """Return whether a batch is one tensor of inputs and one of targets."""
    return isinstance(batch, tuple | list) and len(batch) == 2 and all(isinstance(each, Tensor) for each in batch)


def sole_input(batch: Batch) -> Tensor | None:
    """Return the inputs of a batch if they are one tensor, perhaps in a dict."""
    found = list(iter_tensors(split_batch(batch)[0]))
    return found[0] if len(found) == 1 else None


@dataclass(frozen=True, eq=False)
class Batcher:
    """What all parts of a dataset share to make batches.

    Attributes:
        name: name of the user's function, for errors.
        seed: the master seed.
        reader: the threads in which the user's code runs.
        collate: the user's function, or the name of a built-in one.
        task: the kind of task. For a built-in one, targets get the dtype that its loss takes.
        is_pair: whether batches are (inputs, targets) of a built-in task. They are converted as arrays would be.
        mask_encoding: in a segmentation, the meaning of 255.
        class_values: in a classification, the sorted targets that the classes stand for; None: their own numbers.
    """

    name: str
    seed: int
    reader: ReaderThreads
    collate: Callable[[list[Any]], Any] | Literal["stack", "pad"] = "stack"
    task: Task = "custom"
    is_pair: bool = False
    mask_encoding: MaskEncoding | None = None
    class_values: Tensor | None = None

    def make_batch(self, samples: Sequence[Any], draw: int, what: str) -> Batch:
        """Collate samples, in a reader thread.

        Args:
            samples: the samples. Their dicts and lists are not changed.
            draw: seed of the random numbers that the collate function draws.
            what: name of the batch in errors.

        Raises:
            RunError: the samples do not make a batch.
        """
        try:
            if isinstance(self.collate, str):
                batch = stack_samples(samples, pad=self.collate == "pad")
            else:
                batch = make_plain(self._call_collate(self.collate, samples, draw, what))
            return self.convert(map_tensors(Tensor.cpu, batch), what)
        except CollateError as error:
            raise ConfigError(f"{self.name}: in {what}, {error}") from None

    def _call_collate(self, collate: Callable[[list[Any]], Any], samples: Sequence[Any], draw: int, what: str) -> Any:
        copies = [_copy_containers(each) for each in samples]
        try:
            with self.reader.seeded(draw):
                return collate(copies)
        except Exception as error:
            entries = samples[0].items() if isinstance(samples[0], Mapping) else ()
            texts = ", ".join(str(key) for key, value in entries if isinstance(value, str))
            raise RunError(
                f"data.collate fails on {what}: {describe_user_error(error)}; it gets "
                f"a list of {len(samples)} samples such as {describe_tree(samples[0])}, and returns their batch"
                + (f". If it takes no text, remove these columns from the dataset: {texts}" if texts else "")
            ) from error

    def convert(self, batch: Batch, what: str) -> Batch:
        """Return a collated batch in the form that the task takes. Raises ConfigError if it has no targets for it."""
        if self.task == "custom":
            return batch
        inputs, targets = split_batch(batch)
        if not isinstance(targets, Tensor):
            raise ConfigError(
                f"{self.name}: {what} is {describe_tree(batch)}, but data.task: {self.task} needs a tensor of targets; "
                f"give numbers under the key `labels`, or as the last entry of a tuple"
            )
        targets = self._convert_targets(targets, f"{self.name}: the targets in {what}")
        if self.mask_encoding is not None and not self.is_pair:
            targets = self.mask_encoding.encode(targets.numpy())
        if isinstance(batch, Mapping):
            return {**batch, label_key(batch): targets}
        if not self.is_pair:
            return (*batch[:-1], targets)
        inputs = to_input_tensor(inputs, f"{self.name}: the inputs in {what}")
        if self.task == "segmentation":
            masks = to_masks(targets, inputs.dim(), f"{self.name}: the masks in {what}")
            return inputs, self.mask_encoding.encode(masks) if self.mask_encoding else torch.from_numpy(masks)
        return inputs, targets[:, None] if self.task == "regression" and targets.dim() == 1 else targets

    def _convert_targets(self, targets: Tensor, what: str) -> Tensor:
        if self.task in {"regression", "multilabel"}:
            return targets.float()
        if targets.is_floating_point() and len(odd := targets[targets != targets.floor()]):
            raise ConfigError(
                f"{what} have {odd[0].item():g}, which is no class; give whole numbers, or set another data.task"
            )
        single = self.task == "classification" and targets.shape[1:] == (1,)
        return self.renumber((targets[:, 0] if single else targets).long(), what)

    def renumber(self, targets: Tensor, what: str) -> Tensor:
        """Return the class of each target. Raises ConfigError for one that is not in `class_values`."""
        if self.class_values is None:
            return targets
        labelled = targets != IGNORE_INDEX
        unknown = targets[labelled & ~torch.isin(targets, self.class_values)]
        if len(unknown):
            raise ConfigError(
                f"{what} have {int(unknown[0])}, which is none of the model's {len(self.class_values):,} classes; "
                f"leave its samples out, or number the classes from 0 and list them in the dataset's `classes`"
            )
        return torch.where(labelled, torch.searchsorted(self.class_values, targets.contiguous()), IGNORE_INDEX)


def _copy_containers(sample: Any) -> Any:
    """Copy a sample's dicts and lists. Collate functions often pop the label, or extend a list of tokens."""
    if type(sample) is dict:
        return {key: _copy_containers(value) for key, value in sample.items()}
    if type(sample) is tuple:
        return tuple(map(_copy_containers, sample))
    return list(sample) if type(sample) is list else sample
