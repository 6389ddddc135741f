"""From a list of samples to the batch that a task gets, on the host."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal, Self

import numpy as np
from torch import Tensor

from structlearn.hpc.config.user_code import describe_user_error
from structlearn.hpc.data.channels_first import to_channels_first
from structlearn.hpc.data.conversions import CONVERT_ALL, Conversions
from structlearn.hpc.data.custom.arrays import Array, readable_by_numpy, to_input_tensor
from structlearn.hpc.data.custom.target_encoding import TargetEncoding, are_soft_labels
from structlearn.hpc.data.dataset import PartName, split_of
from structlearn.hpc.data.reading.reader_threads import ReaderThreads
from structlearn.hpc.data.trees.collate import CollateError, finish_collated, stack_samples
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.tasks.batch_tree import (
    COLLATED_TARGETS,
    Batch,
    describe_tree,
    iter_tensors,
    map_tensors,
    split_batch,
    with_targets,
)

Collate = Callable[[list[Any]], Any] | Literal["stack", "pad"]


class UndeclaredCollateError(ConfigError):
    """A collate function draws or mixes, and no key says whether evaluated samples get that."""


@dataclass(frozen=True, eq=False)
class UserCollate:
    """A user's collate function, with the key and the name by which a worker loads it."""

    key: str
    name: str
    function: Callable[[list[Any]], Any]

    def __call__(self, samples: list[Any]) -> Any:
        """Return the batch of some samples."""
        return self.function(samples)


def is_tensor_pair(batch: Batch) -> bool:
    """Return whether a batch is one tensor of inputs and one of targets."""
    return isinstance(batch, tuple | list) and len(batch) == 2 and all(isinstance(each, Tensor) for each in batch)


def sole_input(batch: Batch) -> Tensor | None:
    """Return the inputs of a batch if they are one tensor, perhaps in a dict."""
    found = list(iter_tensors(split_batch(batch)[0]))
    return found[0] if len(found) == 1 else None


def input_shape(batch: Batch) -> tuple[int, ...]:
    """Return the shape of one sample's inputs; empty if they are not one tensor."""
    inputs = sole_input(batch)
    return () if inputs is None else tuple(inputs.shape[1:])


def with_channels_first(batch: Batch) -> Batch:
    """Return a batch with the channels of its only input moved to the front."""
    images = sole_input(batch)
    return map_tensors(lambda tensor: to_channels_first(tensor) if tensor is images else tensor, batch)


def given_targets(batch: Batch) -> Array | None:
    """Return the targets of a collated batch if they are numbers or text."""
    targets = split_batch(batch)[1]
    if isinstance(targets, Tensor):
        return np.asarray(readable_by_numpy(targets.to_dense()))
    is_text = isinstance(targets, list) and targets and all(isinstance(target, str) for target in targets)
    return np.array(targets) if is_text else None


@dataclass(frozen=True, eq=False)
class Batcher:
    """What all parts of a dataset share to make batches.

    Attributes:
        name: name of the user's function, for errors.
        seed: the master seed.
        reader: the threads in which the user's code runs.
        collate: the user's function, or the name of a built-in one.
        encoding: the task, and the form in which its loss takes the targets.
        conversions: what is converted after the collation. Without that, the encoding only describes the targets.
        is_pair: whether batches are one tensor of inputs, and targets. Such inputs are converted as arrays are.
        moves_channels: whether the inputs are images whose channels are moved to the front.
        training_collate: makes the batches of training steps, with an augmentation; None: `collate` does.
        evaluation_collates: the functions of validation and test, if they are not `collate`.
        soft_classes: the number of classes, if training batches have probabilities; else 0. Other batches get the most
            probable class.
        seeds_own_generators: whether a loader's threads seed the generators that the user's objects own.
    """

    name: str
    seed: int
    reader: ReaderThreads
    collate: Collate = "stack"
    encoding: TargetEncoding = field(default_factory=TargetEncoding)
    conversions: Conversions = CONVERT_ALL
    is_pair: bool = False
    moves_channels: bool = False
    training_collate: Collate | None = None
    evaluation_collates: Mapping[PartName, Collate] = field(default_factory=dict)
    soft_classes: int = 0
    seeds_own_generators: bool = False

    def for_part(self, part: PartName) -> Self:
        """Return the batcher with the collate function of a part."""
        return replace(self, collate=self.evaluation_collates.get(split_of(part), self.collate))

    def choose_collate(self, *, training: bool) -> Collate:
        """Return the function for the batches of training steps, or for others."""
        return self.training_collate if training and self.training_collate is not None else self.collate

    def make_batch(self, samples: Sequence[Any], draw: int, what: str, *, training: bool = False) -> Batch:
        """Collate samples, in a reader thread.

        Args:
            samples: the samples. Their dicts and lists are not changed.
            draw: seed of the random numbers that the collate function draws.
            what: name of the batch in errors.
            training: whether the batch is for a training step.

        Raises:
            RunError: the samples do not make a batch.
        """
        collate = self.choose_collate(training=training)
        try:
            if isinstance(collate, str):
                batch = stack_samples(samples, pad=collate == "pad", conversions=self.conversions)
            else:
                batch = finish_collated(self._call_collate(collate, samples, draw, what), self.conversions)
            return self.convert(map_tensors(Tensor.cpu, batch), what, training=training)
        except CollateError as error:
            raise ConfigError(f"{self.name}: in {what}, {error}") from None

    def _call_collate(self, collate: Callable[[list[Any]], Any], samples: Sequence[Any], draw: int, what: str) -> Any:
        copies = [_copy_containers(each) for each in samples]
        try:
            with self.reader.seeded(draw):
                return collate(copies)
        except UndeclaredCollateError:
            raise
        except Exception as error:
            entries = samples[0].items() if isinstance(samples[0], Mapping) else ()
            texts = ", ".join(str(key) for key, value in entries if isinstance(value, str))
            raise RunError(
                f"data.collate fails on {what}: {describe_user_error(error)}; it gets "
                f"a list of {len(samples)} samples such as {describe_tree(samples[0])}, and returns their batch"
                + (f". If it takes no text, remove these columns from the dataset: {texts}" if texts else "")
            ) from error

    def convert(self, batch: Batch, what: str, *, training: bool = False) -> Batch:
        """Return a collated batch in the form that the task takes. Raises ConfigError if it has no targets for it."""
        if self.moves_channels:
            batch = with_channels_first(batch)
        if self.encoding.task != "custom":
            batch = map_tensors(_without_batched_metadata, batch)
            if self.conversions.targets:
                batch = self._convert_targets(batch, what, training=training)
        if self.is_pair and self.conversions.inputs:
            return to_input_tensor(batch[0], f"{self.name}: the inputs in {what}"), batch[1]
        return batch

    def _convert_targets(self, batch: Batch, what: str, *, training: bool) -> Batch:
        """Return a batch with the targets of the built-in loss. A dict keeps those that a model's own loss takes."""
        encoding, given = self.encoding, split_batch(batch)[1]
        if training and self._has_soft_labels(given_targets(batch)):
            return with_targets(batch, given.float())
        targets = encoding.encode(self.checked_targets(batch, what), f"{self.name}: the targets in {what}")
        batch = with_targets(batch, targets)
        if self.conversions.inputs or encoding.is_strict or encoding.class_values is not None:
            return batch
        may_differ = encoding.task == "segmentation" or (given.dtype, given.shape) != (targets.dtype, targets.shape)
        may_differ |= encoding.task == "multilabel" and bool(given.isnan().any())
        return {**batch, COLLATED_TARGETS: given} if may_differ and isinstance(batch, dict) else batch

    def _has_soft_labels(self, targets: Array | None) -> bool:
        return bool(self.soft_classes) and targets is not None and are_soft_labels(targets, one_hot=True)

    def checked_targets(self, batch: Batch, what: str) -> Array:
        """Return the targets of a collated batch, not yet encoded. Raises ConfigError if they do not suit the task."""
        targets = given_targets(batch)
        if targets is None:
            raise ConfigError(
                f"{self.name}: {what} is {describe_tree(batch)}, but data.task: {self.encoding.task} needs a tensor "
                f"of targets; give numbers under the key `labels`, or as the last entry of a tuple"
            )
        if targets.dtype.kind == "U" and not self.encoding.is_strict:
            raise ConfigError(
                f"{self.name}: the targets are text, such as {str(targets[0])[:30]!r}; number the classes from 0, in "
                f"the dataset (Hugging Face: class_encode_column) or in data.collate, or set data.encode_targets: true"
            )
        if self._has_soft_labels(targets):
            targets = targets.argmax(1)
        if targets.dtype.kind in "biu":
            targets = targets.astype(np.int64, copy=False)
        if self.encoding.task == "custom":
            return targets
        return self.encoding.check(targets, f"{self.name}: the targets in {what}")


def _without_batched_metadata(tensor: Tensor) -> Tensor:
    """Return a plain tensor for a MetaTensor that MONAI has collated, which fails where a run slices its values."""
    return tensor.as_subclass(Tensor) if getattr(tensor, "is_batch", False) else tensor


def _copy_containers(sample: Any) -> Any:
    """Copy a sample's dicts and lists. Collate functions often pop the label, or extend a list of tokens."""
    if type(sample) is dict:
        return {key: _copy_containers(value) for key, value in sample.items()}
    if type(sample) is tuple:
        return tuple(map(_copy_containers, sample))
    return list(sample) if type(sample) is list else sample
