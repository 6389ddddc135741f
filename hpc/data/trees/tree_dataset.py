"""Read custom data whose batches are trees: try some batches of each part, and find the task and the outputs."""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.config.user_code import load_user_object
from structlearn.hpc.data.custom.masks import WHITE, MaskCounts, fit_mask_encoding
from structlearn.hpc.data.dataset import PartName, RawDataset, Task
from structlearn.hpc.data.prior_training import PriorTraining
from structlearn.hpc.data.reading.reader_threads import ReaderThreads
from structlearn.hpc.data.stratified_sampling import Indices
from structlearn.hpc.data.trees.batcher import Batcher, is_tensor_pair
from structlearn.hpc.data.trees.class_numbering import RENUMBERED_KEY, ScannedTargets, number_classes
from structlearn.hpc.data.trees.stream import StreamSamples, UserStream, is_stream
from structlearn.hpc.data.trees.stream_split import SCANNED_SAMPLES, ReadLimits, read_evaluation_stream
from structlearn.hpc.data.trees.targets import TARGET_AXES, ClassScan, declared_classes, infer_tree_task, stored_classes
from structlearn.hpc.data.trees.tree_samples import TreeSamples, evenly_spaced
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.regularizers.label_smoothing import IGNORE_INDEX
from structlearn.tasks.batch_tree import Batch, describe_tree, iter_tensors, split_batch

TRIAL_SAMPLES: Final = 32
"""Samples of each part that are collated before the run."""
MAX_SCANNED_SAMPLES: Final = 20_000
SAMPLED_FOR_CLASSES: Final = 512
"""Samples in which classes are looked for, if a dataset has too many, or too large targets, to read all."""

MAX_CLASSES: Final = 2_000_000
"""Limit on class numbers. Larger numbers are identifiers or quantities."""

_Part = TreeSamples | UserStream


def read_trees(
    config: CustomData, datasets: Mapping[PartName, Any], name: str, seed: int, prior: PriorTraining, limits: ReadLimits
) -> RawDataset:
    """Wrap a user's map-style datasets, columns and streams as samples whose batches are trees.

    Args:
        config: the ``data`` section.
        datasets: the user's object for each part.
        name: name of the user's function, for errors.
        seed: the master seed.
        prior: the model's prior training.
        limits: limits on reading.

    Raises:
        RunError: the samples cannot be read, do not make batches, or suit no task.
    """
    if config.threads > 1 and is_stream(datasets["train"]):
        raise ConfigError(f"data.threads: got {config.threads}, but one thread reads a stream; leave it out")
    batcher = Batcher(name, seed, ReaderThreads(name, config.threads, limits.deadline_s), load_collate(config))
    parts, notes = _open_parts(datasets, batcher, limits)
    trials = {part: _call_for_batches(each, TRIAL_SAMPLES, config.batch_size) for part, each in parts.items()}
    task = config.task if config.task != "auto" else infer_tree_task(trials["train"], name)
    batcher = replace(batcher, task=task, is_pair=task != "custom" and is_tensor_pair(trials["train"][0]))
    trials = {part: [batcher.convert(each, f"a batch of {part!r}") for each in some] for part, some in trials.items()}
    _check_batches(trials, batcher, config)
    parts = {part: replace(each, batcher=batcher) for part, each in parts.items()}
    targets = split_batch(trials["train"][0])[1]
    labels, details = tuple[str, ...](), dict[str, Any]()
    if isinstance(targets, Tensor) and targets.dim():
        labels = _shared_classes(datasets, targets, name, task)
        if targets.is_floating_point():
            width = targets.shape[-1] if targets.dim() > 1 else 1
            labels = labels if task == "multilabel" and len(labels) == width else tuple(map(str, range(width)))
        else:
            parts, labels, more, details = _find_classes(parts, trials, labels, config, prior, limits)
            notes += more
    train, valid, test = parts["train"], parts.get("valid"), parts.get("test")
    assert not isinstance(valid, UserStream)
    assert not isinstance(test, UserStream)
    samples = StreamSamples(train, 1) if isinstance(train, UserStream) else train  # the split finds its length
    return RawDataset(samples, valid, test, labels, task, notes, details)


def training_batches_on_host(train: TreeSamples | StreamSamples, count: int, batch_size: int) -> list[Batch]:
    """Return batches of `count` training samples in all, or of as many as there are, the same on every rank."""
    samples = train if isinstance(train, TreeSamples) else TreeSamples.of(train.head, "train", train.batcher)
    return _call_for_batches(samples, count, batch_size)


def example_batch(train: TreeSamples | StreamSamples, batch_size: int) -> Batch:
    """Return a batch of two training samples. With batches of one, whose sizes may differ, it has one of them twice."""
    samples = train if isinstance(train, TreeSamples) else TreeSamples.of(train.head, "train", train.batcher)
    index = np.arange(2) % min(batch_size, len(samples))
    return train.batcher.reader.call(lambda: samples.read_batch(index))


def load_collate(config: CustomData) -> Any:
    """Return the function that ``data.collate`` names, or the name of a built-in one."""
    if config.collate is None or config.collate == "pad":
        return config.collate or "stack"
    found = load_user_object("data.collate", config.collate)
    try:
        collate = found() if isinstance(found, type) else found
    except TypeError as error:
        raise ConfigError(
            f"data.collate: {config.collate} is a class that needs arguments ({error}); make an instance in your "
            f"module, and name that"
        ) from None
    if not callable(collate):
        raise ConfigError(f"data.collate: {config.collate} is a {type(collate).__name__}; name a function of a list")
    return collate


def _open_parts(
    datasets: Mapping[PartName, Any], batcher: Batcher, limits: ReadLimits
) -> tuple[dict[PartName, _Part], tuple[str, ...]]:
    """Wrap each dataset. Streams for validation and test are read into memory."""
    parts: dict[PartName, _Part] = {
        part: UserStream(each, part, batcher) if is_stream(each) else TreeSamples.of(each, part, batcher)
        for part, each in datasets.items()
    }
    for each in parts.values():
        batcher.reader.detect_global_rng(partial(_try_first_sample, each))
    notes = tuple[str, ...]()
    for part, each in parts.items():
        if part != "train" and isinstance(each, UserStream):
            parts[part], more = read_evaluation_stream(each, limits.evaluation_samples)
            notes += more
    return parts, notes


def _try_first_sample(part: _Part) -> None:
    name = part.batcher.name
    samples = next(part.chunks(1)) if isinstance(part, UserStream) else part.read_samples(np.zeros(1, np.int64))
    if isinstance(part.batcher.collate, str) and isinstance(samples[0], int | float | str | None):
        raise ConfigError(
            f"{name}: sample 0 of {part.part!r} is of type {type(samples[0]).__name__}; return an input and its "
            f'target, a dict or a tensor, or make batches of such samples with data.collate: "module:function"'
        )
    if not isinstance(part.batcher.collate, str):
        part.batcher.make_batch(samples * 2, 0, f"a batch of {part.part!r}")


def _read_batches(part: _Part, count: int, batch_size: int) -> Iterator[Batch]:
    """Yield batches of `count` samples in all, in a reader thread: a stream's first ones, else evenly spaced ones."""
    if isinstance(part, UserStream):
        for number, samples in enumerate(part.chunks(count, size=batch_size)):
            yield part.batcher.make_batch(samples, number, f"batch {number} of the stream {part.part!r}")
    else:
        index = evenly_spaced(len(part), count)
        yield from map(part.read_batch, np.split(index, range(batch_size, len(index), batch_size)))


def _call_for_batches(part: _Part, count: int, batch_size: int) -> list[Batch]:
    return part.batcher.reader.call(lambda: list(_read_batches(part, count, batch_size)))


def _check_batches(trials: Mapping[PartName, list[Batch]], batcher: Batcher, config: CustomData) -> None:
    """Raise ConfigError unless all parts give batches of one form, which suits the task."""
    name, task, first = batcher.name, batcher.task, trials["train"][0]
    inputs, targets = split_batch(first)
    if next(iter_tensors(first if task == "custom" else inputs), None) is None:
        raise ConfigError(
            f"{name}: a batch is {describe_tree(first)}, without a tensor of inputs; make tensors of the samples (for "
            f'text: tokenize it) in the dataset, or in data.collate: "module:function"'
        )
    for part, batches in trials.items():
        if _form(batches[0]) != _form(first):
            raise ConfigError(
                f"{name}: a batch of {part!r} is {describe_tree(batches[0])}, but one of 'train' "
                f"{describe_tree(first)}; make them alike"
            )
    if task in TARGET_AXES and targets.dim() not in TARGET_AXES[task][0]:
        raise ConfigError(
            f"{name}: the targets of a batch are {describe_tree(targets)}, but data.task: {task} needs "
            f"{TARGET_AXES[task][1]}; convert them, or set another data.task"
        )
    padded = task == "regression" and config.collate == "pad"
    if padded and any((split_batch(each)[1] == IGNORE_INDEX).any() for each in trials["train"]):
        raise ConfigError(
            f"data.collate: pad fills the targets with {IGNORE_INDEX}, which a regression takes for a number; give "
            f'them one size, or mask them in a task of your own (task: {{name: "module:Class"}})'
        )


def _shared_classes(datasets: Mapping[PartName, Any], targets: Tensor, name: str, task: Task) -> tuple[str, ...]:
    """Return the names of the training classes. Raises ConfigError if another part gives a number another name."""
    names = declared_classes(datasets["train"], targets)
    for part, dataset in datasets.items() if task != "custom" else ():
        for number, (ours, theirs) in enumerate(zip(names, declared_classes(dataset, targets), strict=False)):
            if ours != theirs:
                raise ConfigError(
                    f"{name}: class {number} is {ours!r} in 'train', but {theirs!r} in {part!r}; number the classes "
                    f"of all parts alike (Hugging Face: cast_column with one ClassLabel)"
                )
    return names


def _form(batch: Batch) -> Any:
    """Return what batches of all parts have in common: the keys of their tensors, or their number of entries."""
    if isinstance(batch, dict):
        return {key for key, value in batch.items() if isinstance(value, Tensor)}
    return len(batch) if isinstance(batch, tuple) else None


def _find_classes(
    parts: Mapping[PartName, _Part],
    trials: Mapping[PartName, list[Batch]],
    names: tuple[str, ...],
    config: CustomData,
    prior: PriorTraining,
    limits: ReadLimits,
) -> tuple[dict[PartName, _Part], tuple[str, ...], tuple[str, ...], dict[str, Any]]:
    """Return the parts with each sample's class where that is known, the names of the outputs, notes and metadata."""
    batcher = parts["train"].batcher
    task: Task = batcher.task
    found, scans, notes = _scan_parts(parts, trials, config.batch_size, has_names=bool(names))
    if task == "classification" and not names:
        scanned = _scanned_targets(scans, trials["train"])
        values, doubts = number_classes(scanned, config, prior, sizes_model=limits.sizes_model)
        notes += doubts
        if values is not None:
            batcher = replace(batcher, class_values=torch.from_numpy(values))
            found = {part: _renumbered(each, batcher) for part, each in found.items()}
            return found, tuple(map(str, values)), tuple(notes), {RENUMBERED_KEY: True}
    if task != "custom":
        for part, scan in scans.items():
            scan.check_not_negative(f"{batcher.name}: the targets of {part!r}")
    details = {}
    count = 1 + max(max(int(each.values.max(initial=-1)), each.largest_token) for each in scans.values())
    if task == "segmentation" and len(names) <= WHITE:
        tables = {part: MaskCounts(each.values * 0, each.values, each.values * 0 + 1) for part, each in scans.items()}
        encoding = fit_mask_encoding(tables, batcher.name, prior.evaluated)
        found = {part: replace(each, batcher=replace(batcher, mask_encoding=encoding)) for part, each in found.items()}
        count, details, notes = encoding.classes, encoding.to_metadata(), [*notes, *encoding.notes]
    if count > MAX_CLASSES:
        if task != "custom":
            raise ConfigError(
                f"{batcher.name}: the targets have {count - 1}, but classes are numbered from 0 to at most "
                f"{MAX_CLASSES - 1:,}; renumber them, or set data.task: regression"
            )
        count = 0
    return found, names if len(names) >= count else tuple(map(str, range(count))), tuple(notes), details


def _scan_parts(
    parts: Mapping[PartName, _Part], trials: Mapping[PartName, list[Batch]], batch_size: int, *, has_names: bool
) -> tuple[dict[PartName, _Part], dict[PartName, ClassScan], list[str]]:
    """Return the parts with each sample's class where that is known, the targets that each has, and notes."""
    batcher, found, scans, notes = parts["train"].batcher, dict(parts), dict[PartName, ClassScan](), list[str]()
    for part, each in parts.items():
        scans[part] = scan = ClassScan()
        tried = list(scan.add_batches(trials[part]))
        single = tried[0].ndim == 1
        classes = _verified_classes(each, np.concatenate(tried)) if single else None
        if classes is None and not has_names:
            classes, count = _scan_classes(each, scan, batch_size, single=single)
            if count and part == "train" and batcher.task != "custom" and (single or batcher.is_pair):
                notes.append(
                    f"data: the classes were looked for in {count:,} samples only; if there are more than "
                    f"{scan.values.max() + 1}, list them in the dataset's attribute `classes`"
                )
        if classes is not None and isinstance(each, TreeSamples):
            scan.add(classes)
            scan.targets, scan.samples = classes, len(classes)
            found[part] = replace(each, classes=classes if batcher.task == "classification" else None)
    return found, scans, notes


def _scanned_targets(scans: Mapping[PartName, ClassScan], trials: list[Batch]) -> ScannedTargets:
    inputs = iter_tensors([split_batch(batch)[0] for batch in trials])
    return ScannedTargets(
        train=scans["train"].targets,
        values=np.unique(np.concatenate([scan.values for scan in scans.values()])),
        samples=scans["train"].samples,
        is_complete=all(len(scan.targets) == scan.samples for scan in scans.values()),
        largest_token=max(
            (
                int(tensor.max())
                for tensor in inputs
                if tensor.dtype == torch.int64 and tensor.dim() > 1 and tensor.numel()
            ),
            default=0,
        ),
    )


def _renumbered(part: _Part, batcher: Batcher) -> _Part:
    """Return a part with a batcher that renumbers its classes."""
    if isinstance(part, UserStream) or part.classes is None:
        return replace(part, batcher=batcher)
    classes = batcher.renumber(torch.from_numpy(part.classes), f"{batcher.name}: the targets of {part.part!r}")
    return replace(part, batcher=batcher, classes=classes.numpy())


def _verified_classes(part: _Part, tried: Indices) -> Indices | None:
    """Return the stored classes of a part if they are those of its trial batches."""
    if isinstance(part, UserStream) or (classes := stored_classes(part.dataset)) is None:
        return None
    return classes if np.array_equal(classes[evenly_spaced(len(part), TRIAL_SAMPLES)], tried) else None


def _scan_classes(part: _Part, scan: ClassScan, batch_size: int, *, single: bool) -> tuple[Indices | None, int]:
    """Read samples for their classes.

    Returns:
        Each sample's class if there is one and all were read; and the number of samples read, or 0 if these are all.
    """
    if isinstance(part, UserStream):
        count = SCANNED_SAMPLES if single or part.batcher.is_pair else SAMPLED_FOR_CLASSES
    elif part.batcher.is_pair or ((single or part.in_memory) and len(part) <= MAX_SCANNED_SAMPLES):
        count = len(part)  # a built-in model needs the exact number
    else:
        count = SAMPLED_FOR_CLASSES
    batches = scan.add_batches(_read_batches(part, count, batch_size))
    read = part.batcher.reader.call(lambda: [each if single else np.zeros(len(each), np.int64) for each in batches])
    scan.targets = np.concatenate(read)
    samples = len(scan.targets)
    if isinstance(part, UserStream):
        scan.samples = samples if samples < count else None
        return None, samples * (samples == count)
    scan.samples = len(part)
    return (scan.targets if single else None, 0) if count >= len(part) else (None, count)
