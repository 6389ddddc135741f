"""Read the targets of a user's datasets before the run, from as few samples as will do.

Trees with one whole number or name as their target get their classes here, where the dataset declares none.
If the model gets its number of outputs from the data, these numbers are read as those of (input, target) pairs are:
quantities need ``data.task``, and ids, years or -1 and 1 are renumbered from 0. A model with outputs of its own gets
them as they are, because its head or its loss gives them their meaning.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data.custom.arrays import Array, as_tokens, readable_by_numpy, to_array
from structlearn.hpc.data.custom.class_names import stored_targets
from structlearn.hpc.data.custom.stored_arrays import is_stored
from structlearn.hpc.data.custom.target_encoding import TargetScan, check_two_classes, largest_token, without_ignored
from structlearn.hpc.data.dataset import PartName
from structlearn.hpc.data.integer_targets import are_mostly_distinct, check_not_quantities, may_be_tokens
from structlearn.hpc.data.prior_training import PriorTraining
from structlearn.hpc.data.reading.subsets import is_subset
from structlearn.hpc.data.stratified_sampling import Indices
from structlearn.hpc.data.trees.batcher import Batcher, sole_input
from structlearn.hpc.data.trees.columns import Columns
from structlearn.hpc.data.trees.pair_samples import PairSamples
from structlearn.hpc.data.trees.stream import UserStream
from structlearn.hpc.data.trees.stream_passes import SCANNED_SAMPLES
from structlearn.hpc.data.trees.tree_hash import split_sample
from structlearn.hpc.data.trees.tree_samples import TreeSamples, evenly_spaced_indices
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.regularizers.label_smoothing import IGNORE_INDEX
from structlearn.tasks.batch_tree import Batch, label_key, split_batch

TRIAL_SAMPLES: Final = 32
"""Samples of each part that are collated before the run."""
MAX_SCANNED_SAMPLES: Final = 20_000
SAMPLED_FOR_CLASSES: Final = 512
"""Samples in which classes are looked for, if a dataset has too many, or too large targets, to read all."""

Part = TreeSamples | UserStream
RENUMBERED_KEY: Final = "renumbered"
"""Key in a dataset's metadata: its labels are the targets that the user gives, and the model gets their indices."""
_MAX_FIRST_CLASS: Final = 100
"""Thousands of samples of classes that are numbered from 0 include a smaller one."""


def read_batches(part: Part, count: int, batch_size: int) -> Iterator[Batch]:
    """Yield batches of `count` samples in all, in a reader thread: a stream's first ones, else evenly spaced ones."""
    if isinstance(part, UserStream):
        for number, samples in enumerate(part.chunks(count, size=batch_size)):
            yield part.batcher.make_batch(samples, number, f"batch {number} of the stream {part.part!r}")
    else:
        index = evenly_spaced_indices(len(part), count)
        yield from map(part.read_batch, np.split(index, range(batch_size, len(index), batch_size)))


def scan_trees(part: Part, trials: list[Batch], batcher: Batcher, batch_size: int, *, has_names: bool) -> TargetScan:
    """Find the classes of a part.

    Args:
        part: the samples, whose batcher converts nothing.
        trials: the batches of `TRIAL_SAMPLES` of them.
        batcher: checks the targets.
        batch_size: samples per batch.
        has_names: whether the dataset declares its classes, so that no samples need be read for them.
    """
    encoding, what = batcher.encoding, f"a batch of {part.part!r}"

    def scan_batch(batch: Batch) -> TargetScan:
        targets = batcher.checked_targets(batch, what)
        inputs = sole_input(batch) if encoding.is_strict else split_batch(batch)[0]
        if batcher.is_pair and inputs is not None:
            inputs = as_tokens(inputs)
        if isinstance(inputs, Tensor) and inputs.shape == targets.shape:
            return encoding.scan(targets, largest_token(inputs))
        return encoding.scan(targets)

    scans = list(map(scan_batch, trials))
    if encoding.task in {"regression", "multilabel"}:
        return scans[0]
    tried, single = TargetScan.join(scans), batcher.checked_targets(trials[0], what).ndim == 1
    if single and isinstance(part, TreeSamples):
        stored = _stored_classes(part.dataset)
        if stored is not None and np.array_equal(stored[evenly_spaced_indices(len(part), TRIAL_SAMPLES)], tried.rows):
            return replace(encoding.scan(stored, tried.largest_token), samples=len(part))
    if has_names:
        return tried
    count = _samples_to_scan(part, single=single, needs_all=batcher.is_pair or tried.rows.dtype.kind == "U")
    scan = batcher.reader.call(lambda: TargetScan.join(list(map(scan_batch, read_batches(part, count, batch_size)))))
    # The trial samples may have classes that the others lack.
    scan = replace(TargetScan.join([scan, tried]), rows=scan.rows, masks=scan.masks)
    if isinstance(part, UserStream):
        return replace(scan, samples=len(scan.rows)) if len(scan.rows) < count else scan
    if count < len(part):
        return replace(scan, samples=len(part))
    return replace(scan, samples=max(len(part), len(scan.rows)))  # a collate function may make several rows of one


def _samples_to_scan(part: Part, *, single: bool, needs_all: bool) -> int:
    """Return how many samples are read for their classes. Pairs need the exact number, and each name needs its own."""
    if isinstance(part, UserStream):
        return SCANNED_SAMPLES if single or needs_all else SAMPLED_FOR_CLASSES
    if needs_all or ((single or part.in_memory) and len(part) <= MAX_SCANNED_SAMPLES):
        return len(part)
    return SAMPLED_FOR_CLASSES


def scan_pairs(part: PairSamples) -> TargetScan:
    """Read all labels, tokens or masks of pairs. Tokens and masks are summarized one sample at a time."""
    encoding = part.batcher.encoding

    def scan_sample(number: int, inputs: Tensor, target: Any) -> TargetScan:
        return encoding.scan(part.checked_target(number, target), largest_token(as_tokens(inputs)))

    targets = None
    if encoding.task == "multilabel":
        targets = pair_targets(part)
    elif encoding.task == "sequence":
        targets = _stored_pair_targets(part)
    if targets is None:
        scan = TargetScan.join(part.map_pairs(scan_sample, TargetScan.join))
    else:
        scan = encoding.scan(encoding.check(targets, f"{part.batcher.name}: the targets of {part.part!r}"))
    return replace(scan, samples=len(part))


def pair_targets(part: PairSamples) -> Array:
    """Return the targets of all pairs as they are given."""
    stored = _stored_pair_targets(part)
    if stored is not None:
        return stored
    stack = partial(to_array, what=f"{part.batcher.name}: the targets of {part.part!r}")
    blocks = part.map_pairs(lambda _number, _inputs, target: np.asarray(readable_by_numpy(target)), stack)
    stack([block[0] for block in blocks])  # raises if their sizes differ
    return np.concatenate(blocks)


def _stored_pair_targets(part: PairSamples) -> Array | None:
    """Return the dataset's attribute ``targets`` if it has those of the first and the last sample."""
    stored = stored_targets(part.dataset)
    if stored is None or len(stored) != len(part) or is_stored(stored):
        return None
    targets = to_array(stored, f"{part.batcher.name}: the targets of {part.part!r}")
    for number in (0, len(part) - 1):
        inputs, target = part.reader.call(partial(part.read_pair, number))
        has_tokens = targets.ndim > 1 and as_tokens(inputs).dtype == torch.int64  # the largest token may be an input
        if has_tokens or not np.array_equal(targets[number], readable_by_numpy(target)):
            return None
    return targets


def declared_classes(dataset: Any, *, single: bool) -> tuple[str, ...]:
    """Return the names in a Hugging Face ``ClassLabel``, or in the attribute ``classes``; empty without either."""
    while is_subset(dataset):
        dataset = dataset.dataset
    features = getattr(dataset, "features", None)
    if isinstance(features, Mapping) and (key := label_key(features)):
        feature = features[key] if single else getattr(features[key], "feature", None)
        if names := getattr(feature, "names", None):
            return tuple(map(str, names))
    classes = getattr(dataset, "classes", None)
    return tuple(map(str, classes)) if isinstance(classes, Iterable) else ()


def _stored_classes(dataset: Any) -> Indices | None:
    """Return the class of each sample if it can be had without decoding the samples; else None.

    A transform or a collate function may still change them, so the caller compares them with a batch.
    """
    column: Any = None
    with suppress(KeyError, TypeError, ValueError):  # they are read with the samples instead
        if is_subset(dataset):
            inner = _stored_classes(dataset.dataset)
            column = None if inner is None else inner[np.asarray(dataset.indices)]
        elif isinstance(dataset, Columns):
            column = split_batch(dataset.tree)[1] if isinstance(dataset.tree, dict | tuple) else None
        elif isinstance(dataset, list):
            column = [split_sample(each)[1] for each in dataset]
        elif isinstance(getattr(dataset, "features", None), Mapping) and hasattr(dataset, "with_format"):
            key = label_key(dataset.features)
            column = dataset.with_format("numpy")[key][:] if key else None
        else:
            column = stored_targets(dataset)
        classes = np.asarray(readable_by_numpy(column))
        if classes.dtype.kind in "biu" and classes.shape == (len(dataset),):
            return classes.astype(np.int64)
    return None


def number_classes(
    scans: Mapping[PartName, TargetScan],
    largest_token: int,
    config: CustomData,
    prior: PriorTraining,
    *,
    sizes_model: bool,
) -> Array | None:
    """Return the target that each class stands for, or None if targets are class numbers.

    Args:
        scans: the targets of each part that were read before the run.
        largest_token: the largest int64 input of some samples; 0 without such inputs.
        config: the ``data`` section.
        prior: the model's prior training.
        sizes_model: whether the model gets its number of outputs from the data.

    Raises:
        ConfigError: the targets look like quantities, or are all of one class.
    """
    train, what = without_ignored(scans["train"].rows), f"the targets of {config.name}"
    values = np.unique(np.concatenate([scan.values for scan in scans.values()]))
    is_complete = all(scan.is_complete for scan in scans.values())
    if config.encode_targets and is_complete and not prior.classes:
        check_two_classes(values, scans["train"].rows, f"data: {what}")
    if values.dtype.kind == "U":
        return np.union1d(values, list(prior.classes)) if prior.classes else values
    if prior.classes:
        return _trained_classes(list(prior.classes), prior.evaluated)
    if not sizes_model or not len(train):
        return None
    if may_be_tokens(values, largest_token):
        return None
    if config.task == "auto":
        if _may_be_quantities(train, scans["train"].samples):
            raise ConfigError(
                f"data.task: {what} are whole numbers from {train.min()} to {train.max()}, which may be classes or "
                f"quantities; set data.task: classification, or regression"
            )
        check_not_quantities(train, largest_token, what)
    gaps = values[-1] + 1 - len(values)
    is_numbered = values[0] == 0 and (gaps == 0 if config.encode_targets else gaps < len(values))
    # A negative target that training lacks marks a part without labels. A class that was not read needs its output.
    can_renumber = train.min() < 0 or (values[0] >= 0 and is_complete)
    return values if can_renumber and not is_numbered else None


def _may_be_quantities(train: Indices, samples: int | None) -> bool:
    """Return whether most targets are distinct, and cannot be numbers of classes that each have a sample."""
    if not are_mostly_distinct(len(np.unique(train)), len(train)):
        return False
    if train.min() < 0:
        return True
    return bool(train.min() > _MAX_FIRST_CLASS if samples is None else train.max() >= samples)


def _trained_classes(labels: list[str], evaluated: Mapping[str, object] | None) -> Indices | None:
    """Return the targets that the classes of a trained model stand for, if they were renumbered."""
    if evaluated is not None and not evaluated.get(RENUMBERED_KEY):
        return None
    if not all(re.fullmatch(r"-?\d+", label) for label in labels) or str(IGNORE_INDEX) in labels:
        return None
    values = np.array(labels, np.int64)
    return None if np.array_equal(values, np.arange(len(values))) else values
