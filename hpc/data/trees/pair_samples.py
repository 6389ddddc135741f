"""Trees with two leaves: (input, target) pairs by index, without ``data.collate``.

Their batches equal those of the same samples in two arrays, so a run treats them as it treats built-in data. Stored
runs rely on their hashes and seeds, which differ from those of other trees.
"""

import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, Self

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Subset

from structlearn.hpc.data.channels_first import to_channels_first
from structlearn.hpc.data.custom.arrays import Array, image_to_array, is_holdable, to_array, to_input_tensor
from structlearn.hpc.data.custom.masks import MaskCounts
from structlearn.hpc.data.custom.target_encoding import TargetScan
from structlearn.hpc.data.dataset import PartName
from structlearn.hpc.data.lazy_samples import BatchFormat, InputConverter
from structlearn.hpc.data.reading.rng import python_rng_position, seeded_global_rngs
from structlearn.hpc.data.reading.thread_rng import ThreadLocalRng
from structlearn.hpc.data.sample_hashing import Keys, hash_rows, splitmix64
from structlearn.hpc.data.standardization import loss_targets
from structlearn.hpc.data.stratified_sampling import Indices
from structlearn.hpc.data.trees.collate import CollateError, stack_entries
from structlearn.hpc.data.trees.tree_hash import count_bytes
from structlearn.hpc.data.trees.tree_samples import FINGERPRINT_SAMPLES, MAX_HASHED_SAMPLES, TreeSamples
from structlearn.hpc.data.workers.pool import WorkerJob, WorkerPool
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.regularizers.label_smoothing import IGNORE_INDEX
from structlearn.tasks.batch_tree import Batch, describe_tree

MAX_HASHED_VALUES: Final = 1 << 26
"""Limit on a dataset that is read once to hash its inputs."""
_SAMPLES_PER_TASK: Final = 256
_NUMERIC: Final = (int, float, np.ndarray, np.generic, Tensor)
_SMALL_SAMPLE_BYTES: Final = 1 << 14
"""Up to this size, seeding and converting a sample takes longer than handling its values."""


class NotAPairError(RunError):
    """A sample is not an input and its target. Such a dataset is read like any other tree."""


@dataclass(frozen=True, eq=False)
class PairSamples(TreeSamples):
    """A subset of a dataset of pairs.

    Attributes:
        labelled: the fraction of each sample's tokens, labels or pixels that are not ignored, (N,); else None.
        flags: the multi-label targets, (N, K); else None.
        pixels: the classes in each mask of a segmentation; else None.
        unmatched: the classes before they were matched by name, which the fingerprint covers; None: `classes`.
        convert: converts inputs to the form that a trained model takes; None: no conversion.
        target_size: the values in a sample's target, if the targets were not scanned; else 0.
    """

    labelled: Array | None = None
    flags: Tensor | None = None
    pixels: MaskCounts | None = None
    unmatched: Indices | None = None
    convert: InputConverter | None = None
    target_size: int = 0

    is_tree = False

    @property
    def in_memory(self) -> bool:
        """False even for a list, whose samples are converted as they are read."""
        return False

    def with_scan(self, scan: TargetScan) -> Self:
        """Return the samples with what a scan of all of them has found."""
        encoding = self.batcher.encoding
        if encoding.task == "multilabel":
            return replace(self, flags=torch.from_numpy(scan.rows), labelled=(scan.rows != IGNORE_INDEX).mean(1))
        if encoding.task == "segmentation":
            pixels = MaskCounts.join(scan.masks)
            pixels = pixels._replace(values=encoding.encode(pixels.values, self.batcher.name).numpy())
            return replace(self, pixels=pixels, labelled=pixels.labelled_fractions())
        return replace(self, labelled=scan.rows) if encoding.task == "sequence" else self

    def known_targets(self) -> Tensor | None:
        """Return the classes or the multi-label targets."""
        return super().known_targets() if self.flags is None else self.flags[self.indices]

    def class_counts(self) -> Indices | None:
        """Return the number of samples or pixels of each class."""
        return super().class_counts() if self.pixels is None else self.pixels.select(self.indices).class_counts()

    def target_count(self) -> int | None:
        """Return the number of classes, labels or pixels of all samples, the ignored ones included."""
        if self.target_size:
            return len(self) * self.target_size
        return super().target_count() if self.pixels is None else int(self.pixels.select(self.indices).pixels.sum())

    def labelled_fraction(self) -> float:
        """Return the fraction of the targets that are not ignored."""
        if self.labelled is None or not len(self):
            return super().labelled_fraction()
        return float(self.labelled[self.indices].mean())

    def fingerprint(self) -> str:
        """Return a string that changes with the selection of samples, and with the values of a few of them."""
        digest = zlib.crc32(self.indices.astype("<i8").tobytes())
        if len(self):
            hashed = self if self.unmatched is None else replace(self, classes=self.unmatched)
            for values in hashed.read_examples(FINGERPRINT_SAMPLES):
                digest = zlib.crc32(loss_targets(values).contiguous().view(-1).view(torch.uint8).numpy().data, digest)
        return f"{len(self.dataset)} {digest:08x}"

    def index_keys(self) -> Keys | None:
        """Return a hash of each sample's index if the dataset is too large to be read at every start; else None."""
        base, index = self.dataset, self.indices
        while isinstance(base, Subset):
            index = np.asarray(base.indices)[index]
            base = base.dataset
        first = self._read_as_given(lambda: replace(self, dataset=base, convert=None).read_pair(0)[0])
        if len(base) > MAX_HASHED_SAMPLES or len(base) * first.numel() > MAX_HASHED_VALUES:
            return splitmix64(index.astype(np.uint64) + hash_rows(first))
        return None

    def hash_inputs(self) -> Keys:
        """Read all samples, and return a hash of the input of each."""
        chunks = np.array_split(self.indices, -(-len(self) // 256))
        inputs = ([block for block, _ in self._read_blocks(chunk.tolist())] for chunk in chunks)
        return self._read_as_given(lambda: np.concatenate(list(map(_hash_inputs, inputs))))

    def _read_as_given[T](self, read: Callable[[], T]) -> T:
        def before_any_epoch() -> T:
            with self.at_epoch(None):
                return read()

        with seeded_global_rngs(0):
            return self.reader.call(before_any_epoch)

    def read_examples(self, count: int) -> tuple[Tensor, Tensor]:
        """Read up to `count` evenly spaced samples, as in evaluation."""
        index = np.linspace(0, len(self) - 1, min(count, len(self))).astype(np.int64)
        with seeded_global_rngs(0):
            return self.reader.call(lambda: self.as_loaded().read_batch(index))

    def with_converted_inputs(self, converter_for: Callable[[Tensor], InputConverter]) -> Self:
        """Return the same samples, converted by the function that suits the values of the first ones."""
        with seeded_global_rngs(0):
            first = self.reader.call(lambda: self.read_samples(np.arange(min(FINGERPRINT_SAMPLES, len(self)))))
        return replace(self, convert=converter_for(torch.cat([inputs.flatten() for inputs, _ in first])))

    def read_pair(self, number: int, draw: int = 0) -> tuple[Tensor, Any]:
        """Return a sample of the dataset: its input as a batch of one, and its target as it is given.

        Raises:
            RunError: the dataset raises an error, or does not return an (input, target) pair.
        """
        return self._to_pair(number, self._fetch(self.dataset.__getitem__, number, draw, number))

    def _to_pair(self, number: int, sample: Any) -> tuple[Tensor, Any]:
        what = f"{self.batcher.name}: {self.describe(number)}"
        if not _is_pair(sample):
            raise NotAPairError(
                f"{what} is of type {type(sample).__name__}; return an input and its target: (input, target)"
            )
        if self.batcher.conversions.inputs:
            inputs = to_input_tensor(_add_batch_axis(sample[0]), f"{what}: its inputs", single=True)
        else:
            inputs = self._plain_inputs([sample[0]], what)
        return self._for_model(inputs), sample[1]

    def _for_model(self, inputs: Tensor) -> Tensor:
        if self.batcher.moves_channels:
            inputs = to_channels_first(inputs)
        return inputs if self.convert is None else self.convert(inputs)

    def _read_blocks(self, numbers: Sequence[int]) -> Iterator[tuple[Tensor, list[Any]]]:
        """Yield what :meth:`read_pair` gives for some samples, as batches of inputs with a list of their targets.

        Small samples that draw no random numbers are seeded and converted together. Others come one at a time, as
        do those with masks.
        """
        rest = numbers
        if self.generators is None:
            rest, (first, has_drawn) = numbers[1:], self._fetch_together(numbers[:1])
            is_unseeded = bool(first) and not has_drawn
            inputs, target = self._to_pair(numbers[0], first[0]) if is_unseeded else self.read_pair(numbers[0])
            yield inputs, [target]
            is_mask = getattr(target, "ndim", 0) > 1
            if rest and is_unseeded and not is_mask and count_bytes((inputs, target)) <= _SMALL_SAMPLE_BYTES:
                samples, has_drawn = self._fetch_together(rest)
                if samples and not has_drawn:
                    yield from self._to_blocks(rest, samples)
                    return
        for inputs, target in map(self.read_pair, rest):
            yield inputs, [target]

    def _fetch_together(self, numbers: Sequence[int]) -> tuple[list[Any], bool]:
        """Return samples that are read under one seed, and whether they have drawn from it. An error gives none."""
        rng, samples = ThreadLocalRng(0), list[Any]()
        position = python_rng_position()
        try:
            with rng.activate():
                for number in numbers:
                    samples.append(self.dataset[number])
                    self.reader.report_progress()
        except Exception:  # noqa: BLE001 - `read_pair` then names the sample
            return [], False
        return samples, rng.is_used or python_rng_position() != position

    def _to_blocks(self, numbers: Sequence[int], samples: list[Any]) -> list[tuple[Tensor, list[Any]]]:
        """Convert samples at once if their inputs are alike. Otherwise convert each, so that an error names it."""
        if all(map(_is_pair, samples)) and _are_alike(given := [inputs for inputs, _ in samples]):
            with suppress(ConfigError, NotAPairError):
                if self.batcher.conversions.inputs:
                    stacked = torch.stack(given) if isinstance(given[0], Tensor) else np.stack(given)
                    inputs = to_input_tensor(stacked, self.batcher.name)
                else:
                    inputs = self._plain_inputs(given, self.batcher.name)
                return [(self._for_model(inputs), [target for _, target in samples])]
        return [(inputs, [target]) for inputs, target in map(self._to_pair, numbers, samples, strict=True)]

    def _plain_inputs(self, given: list[Any], what: str) -> Tensor:
        """Return inputs as the plain path stacks them. Raises NotAPairError unless that gives one ordinary tensor."""
        try:
            inputs = stack_entries(given, self.batcher.conversions, is_target=False)
        except CollateError as error:
            raise NotAPairError(f"{what}: {error}") from None
        if not isinstance(inputs, Tensor) or not is_holdable(inputs):
            found = describe_tree(given[0])
            raise NotAPairError(f"{what} has the inputs {found}; give all samples one tensor of numbers")
        return inputs.cpu()

    def map_pairs[T](self, function: Callable[[int, Tensor, Any], T], join: Callable[[list[T]], T]) -> list[T]:
        """Read the whole dataset in all threads, and apply a function to each sample's index, input and target.

        The results are joined for a few samples at a time. One for each sample would keep the memory around it in use.
        """

        def read(start: int) -> T:
            numbers = range(start, min(start + _SAMPLES_PER_TASK, len(self.dataset)))
            blocks = self._read_blocks(numbers)
            pairs = (pair for inputs, targets in blocks for pair in zip(inputs.split(1), targets, strict=True))
            return join([function(number, *pair) for number, pair in zip(numbers, pairs, strict=True)])

        tasks = [self.reader.submit(partial(read, start)) for start in range(0, len(self.dataset), _SAMPLES_PER_TASK)]
        try:
            return [self.reader.result(task) for task in tasks]
        finally:
            for task in tasks:
                task.cancel()

    def checked_target(self, number: int, target: Any) -> Array:
        """Return a sample's target as a batch of one, not yet encoded."""
        encoding, what = self.batcher.encoding, f"{self.batcher.name}: {self.describe(number)}: its targets"
        if encoding.task == "segmentation" and hasattr(target, "getbands"):  # the palette indices are the classes
            target = np.asarray(target)
        return encoding.check(to_array(_add_batch_axis(target), what), what, single=True)

    def read_samples(self, index: Indices, epoch: int | None = None) -> list[tuple[Tensor, Any]]:
        """Read samples as :meth:`read_pair` does. Each has its own seed, even if the dataset has ``__getitems__``."""
        chosen = self.indices[index]
        draws = [draw for draw, _ in self._draws(chosen, epoch)]
        with self.at_epoch(epoch):
            return list(map(self.read_pair, chosen.tolist(), draws, strict=True))

    def read_batch(self, index: Indices, epoch: int | None = None) -> tuple[Tensor, Tensor]:
        """Read and stack samples, in a reader thread. Raises RunError if they differ in shape or dtype."""
        chosen = self.indices[index]
        samples = self.read_samples(index, epoch)
        inputs = self._stack([inputs for inputs, _ in samples], "inputs", chosen)
        if not self.batcher.conversions.targets:
            return inputs, self._plain_targets([target for _, target in samples], chosen)
        if self.classes is not None and not self.has_had_epoch:
            return inputs, torch.from_numpy(self.classes[chosen])
        targets = list(map(self._encode_target, chosen.tolist(), [target for _, target in samples], strict=True))
        return inputs, self._stack(targets, "targets", chosen)

    def _plain_targets(self, given: list[Any], chosen: Indices) -> Tensor:
        try:
            targets: Tensor = stack_entries(given, self.batcher.conversions, is_target=True)
        except CollateError as error:
            raise ConfigError(f"{self.batcher.name}: in the batch with {self.describe(chosen[0])}, {error}") from None
        return targets.cpu()

    def finish_batch(self, read: Batch, to: BatchFormat, *, training: bool) -> Batch:
        """Scale the inputs and targets of a batch on its device."""
        (inputs, targets), conversions = read, self.batcher.conversions
        if inputs.dtype != torch.int64 and (to.normalizes or (conversions.inputs and inputs.dtype != torch.float32)):
            inputs = (inputs - to.mean).div_(to.std)
        return to.lay_out(inputs), loss_targets(targets, to.scaler, conversions.target_type)

    def _read_in_worker(self, workers: WorkerPool, job: WorkerJob, index: Indices, epoch: int | None) -> Batch:
        inputs, targets = super()._read_in_worker(workers, job, index, epoch)
        return inputs if self.convert is None else self.convert(inputs), targets

    def _encode_target(self, number: int, target: Any) -> Tensor:
        encoding = self.batcher.encoding
        encoded = encoding.encode(self.checked_target(number, target), self.batcher.name)
        if encoding.task == "regression":
            return encoded.double()  # samples may differ in type
        if encoding.task != "multilabel" and int(encoded.max()) >= len(encoding.labels):
            raise RunError(
                f"{self.batcher.name}: {self.describe(number)}: its targets have {int(encoded.max())}, but before the "
                f"run the largest was {len(encoding.labels) - 1}"
            )
        return encoded

    def _stack(self, values: list[Tensor], kind: str, chosen: Indices) -> Tensor:
        first, promotes = values[0], kind == "inputs" and not self.batcher.conversions.inputs
        for number, value in zip(chosen, values, strict=True):
            if value.shape != first.shape or (value.dtype != first.dtype and not promotes):
                raise RunError(
                    f"{self.batcher.name}: sample {chosen[0]} has {kind} {describe_tree(first[0])}, but sample "
                    f"{number} has {kind} {describe_tree(value[0])}, in one batch of {self.part!r}; give all samples "
                    f"one size and type, or set data.collate: pad"
                )
        return torch.cat(values).contiguous()


def _hash_inputs(inputs: list[Tensor]) -> Keys:
    """Return the keys of some batches, whose samples may differ in shape."""
    if all(values.shape[1:] == inputs[0].shape[1:] for values in inputs):
        return hash_rows(torch.cat(inputs))
    return np.concatenate([hash_rows(values) for values in inputs])


def _are_alike(inputs: list[Any]) -> bool:
    """Return whether all inputs are plain tensors, or all arrays, of one shape, dtype and device."""
    if set(map(type, inputs)) not in ({Tensor}, {np.ndarray}):
        return False
    return len({(each.shape, each.dtype, each.device) for each in inputs}) == 1


def _is_pair(sample: Any) -> bool:
    """Return whether a sample is an array of inputs and a target, which may be text."""
    if not isinstance(sample, (tuple, list)) or len(sample) != 2:
        return False
    if isinstance(sample[0], _NUMERIC) and isinstance(sample[1], _NUMERIC):  # the usual case, and quick to tell
        return True
    for value, kinds in zip(sample, ("biuf", "biufU"), strict=True):
        try:
            if isinstance(value, Mapping) or (
                isinstance(value, tuple | list | str | None) and np.asarray(value).dtype.kind not in kinds
            ):
                return False
        except ValueError:  # entries of several shapes
            return False
    return True


def _add_batch_axis(value: Any) -> Any:
    """Add a leading batch axis to a value. A PIL image becomes (1, channels, height, width)."""
    if hasattr(value, "getbands"):
        return image_to_array(value)[None]
    return value[None] if isinstance(value, Tensor | np.ndarray) else [value]


def unmatched_classes(targets: Mapping[PartName, Array], part: PartName, classes: Tensor) -> Indices | None:
    """Return `PairSamples.unmatched`: the ranks of a part's targets among those of training, whatever their names."""
    train = targets["train"]
    if train.dtype.kind == "U" or (classes == IGNORE_INDEX).any() or (train == IGNORE_INDEX).any():
        return None
    return np.searchsorted(np.unique(train), targets[part]).astype(np.int64)
