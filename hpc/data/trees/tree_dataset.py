"""Read a user's datasets and streams: try some samples of each part, and find the task and the outputs."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data.channels_first import choose_channels, to_channels_first
from structlearn.hpc.data.conversions import Conversions
from structlearn.hpc.data.custom.arrays import (
    Array,
    as_tokens,
    check_parts_match,
    readable_by_numpy,
    to_array,
)
from structlearn.hpc.data.custom.class_names import encode_classes
from structlearn.hpc.data.custom.target_encoding import (
    MAX_CLASSES,
    TargetEncoding,
    TargetScan,
    are_soft_labels,
    check_class_numbers,
    count_classes,
    infer_task,
    largest_token,
    numbered_labels,
)
from structlearn.hpc.data.dataset import PartName, RawDataset, Task
from structlearn.hpc.data.input_conversion import describe_inputs
from structlearn.hpc.data.prior_training import PriorTraining
from structlearn.hpc.data.reading.lazy_rows import Rows
from structlearn.hpc.data.reading.reader_threads import ReaderThreads
from structlearn.hpc.data.trees.batcher import Batcher, given_targets, input_shape, sole_input, with_channels_first
from structlearn.hpc.data.trees.pair_samples import PairSamples, unmatched_classes
from structlearn.hpc.data.trees.part_collates import SOFT_LABELS_KEY, load_collate, with_part_collates
from structlearn.hpc.data.trees.stream import StreamSamples, StreamStart, UserStream, is_stream
from structlearn.hpc.data.trees.stream_split import (
    MAX_EVALUATION_SAMPLES,
    WHOLE_STREAMS_KEY,
    ReadLimits,
    read_evaluation_stream,
    refuse_sorted_start,
)
from structlearn.hpc.data.trees.target_guess import are_class_numbers, likely_task
from structlearn.hpc.data.trees.targets import (
    RENUMBERED_KEY,
    TRIAL_SAMPLES,
    Part,
    declared_classes,
    number_classes,
    pair_targets,
    read_batches,
    scan_pairs,
    scan_trees,
)
from structlearn.hpc.data.trees.tree_samples import FINGERPRINT_SAMPLES, TreeSamples
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.regularizers.label_smoothing import IGNORE_INDEX
from structlearn.tasks.batch_tree import Batch, describe_tree, iter_tensors, split_batch

_TEXT_NOTE: Final = "data: the loss gets the targets as text; data.encode_targets: true numbers them as classes"
_NO_CLASSES_NOTE: Final = (
    "data: the targets are no class numbers, and the loss gets them as they are, so the model gets one output; "
    "data.encode_targets: true numbers them as classes"
)
_FLAT_NOTE: Final = (
    "warning: data: the loss gets outputs (samples, 1) and targets (samples,), which broadcast to (samples, samples) "
    "unless it reshapes them; data.convert_targets: true gives it targets (samples, 1)"
)
_SOFT_SCORES_NOTE: Final = "data: training takes the soft labels, and scores take the most probable class of each"


def conversions_of(config: CustomData, limits: ReadLimits) -> Conversions:
    """Return what a run converts in its custom data."""
    return Conversions(
        config.convert_inputs, config.convert_targets, limits.keeps_float64 and not config.convert_inputs
    )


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
    if config.workers and is_stream(datasets["train"]):
        raise ConfigError(
            f"data.workers: got {config.workers}, but {config.name} returns a stream, which one thread reads in order; "
            f"leave it out, or return a map-style Dataset"
        )
    reader = ReaderThreads(name, config.threads, limits.deadline_s)
    seeds_own = _seeds_own_generators(config) and not is_stream(datasets["train"])
    batcher = Batcher(
        name,
        seed,
        reader,
        load_collate(config),
        conversions=conversions_of(config, limits),
        seeds_own_generators=seeds_own,
    )
    parts, notes, of_collate = _open_parts(config, datasets, batcher, prior, limits)
    batcher = parts["train"].batcher
    trials = {part: _call_for_batches(each, TRIAL_SAMPLES, config.batch_size) for part, each in parts.items()}
    channels = choose_channels(input_shape(trials["train"][0]), config.move_channels, prior.evaluated)
    if channels.moves:
        batcher = replace(batcher, moves_channels=True)
        trials = {part: list(map(with_channels_first, batches)) for part, batches in trials.items()}
    batcher = _with_task(batcher, trials["train"], config)
    _check_batches(trials, batcher, config)
    fit = _fit_encoding if config.convert_targets else _describe_targets
    encoding, scans = fit(datasets, parts, trials, batcher, config, prior, limits)
    batcher = replace(batcher, encoding=encoding)
    for part, opened in parts.items():
        if encoding.task == "classification" and isinstance(opened, TreeSamples) and scans[part].is_complete:
            classes = encoding.encode(scans[part].rows, f"{name}: the targets of {part!r}")
            parts[part] = replace(opened, batcher=batcher.for_part(part), classes=classes.numpy())
        else:
            parts[part] = replace(opened, batcher=batcher.for_part(part))
    train = parts["train"]
    by_index = {part: each for part, each in parts.items() if isinstance(each, TreeSamples)}  # only training may not be
    if encoding.task == "classification" and not prior.resumed:
        for each in by_index.values():
            refuse_sorted_start(each, limits.evaluation_samples)
    samples = StreamSamples(train, 1) if isinstance(train, UserStream) else train  # the split finds its length
    notes += encoding.notes + (_SOFT_SCORES_NOTE,) * (
        config.convert_targets and _have_soft_labels(trials["train"], encoding.task)
    )
    details = {**encoding.details, **of_collate, **({SOFT_LABELS_KEY: True} if batcher.soft_classes else {})}
    source = RawDataset(samples, None, None, encoding.labels, encoding.task, notes, details)
    return channels.recorded_in(source.with_parts(by_index))


def read_pairs(
    config: CustomData, datasets: Mapping[PartName, Any], name: str, seed: int, prior: PriorTraining, limits: ReadLimits
) -> RawDataset:
    """Wrap a user's map-style datasets of (input, target) pairs. The arguments are those of :func:`read_trees`.

    Except in a regression all samples are read once, to find the classes. A single-label or multi-label classification
    avoids this if the dataset has a ``targets`` attribute.

    Raises:
        NotAPairError: a sample is something else.
        RunError: a sample cannot be read, or the targets suit no task.
    """
    reader = ReaderThreads(name, config.threads, limits.deadline_s)
    batcher = Batcher(
        name,
        seed,
        reader,
        conversions=conversions_of(config, limits),
        is_pair=True,
        seeds_own_generators=_seeds_own_generators(config),
    )
    parts = {part: PairSamples.of(dataset, part, batcher) for part, dataset in datasets.items()}
    numbers = range(min(FINGERPRINT_SAMPLES, len(parts["train"])))
    for samples in parts.values():
        reader.call(partial(samples.read_pair, 0))
    first = batcher.reader.call(lambda: list(map(parts["train"].read_pair, numbers)))
    check_parts_match(batcher.reader.call(lambda: {part: parts[part].read_pair(0)[0] for part in parts}), name)
    channels = choose_channels(first[0][0].shape[1:], config.move_channels, prior.evaluated)
    if channels.moves:
        batcher = replace(batcher, moves_channels=True)
        parts = {part: replace(samples, batcher=batcher) for part, samples in parts.items()}
        first = [(to_channels_first(inputs), target) for inputs, target in first]
    all_targets = cache(lambda part: pair_targets(parts[part]))
    task, inputs = config.task, as_tokens(first[0][0])
    if task != "segmentation":  # only masks may differ in size
        some = to_array([np.asarray(readable_by_numpy(target)) for _, target in first], f"{name}: the first targets")
    if task == "auto":
        # Whether integers are classes shows only in all of them. Tokens and masks are too many to hold.
        by_position = some.ndim > 2 or (inputs.dtype == torch.int64 and some.size > len(some))
        decisive = some if some.dtype.kind == "f" or by_position else all_targets("train")
        task = infer_task([decisive], inputs, f"the targets of {config.name}")

    encoding = TargetEncoding(task, is_strict=True, input_axes=max(2, inputs.ndim))
    parts = _with_encoding(parts, encoding)
    if task == "classification":
        given = {part: encoding.check(all_targets(part), f"{name}: the targets of {part!r}") for part in parts}
        token = max(largest_token(as_tokens(values)) for values, _ in first)
        encoding, classes = encode_classes(
            encoding, datasets, given, name, prior, config, sizes_model=limits.sizes_model, largest_token=token
        )
        for part, samples in _with_encoding(parts, encoding).items():
            unmatched = unmatched_classes(given, part, classes[part])
            parts[part] = replace(samples, classes=classes[part].numpy(), unmatched=unmatched)
    elif task == "regression":
        checked = np.concatenate([parts["train"].checked_target(number, some[number]) for number in numbers])
        encoding = encoding.fit({"train": encoding.scan(checked)}, (), name, prior)
        parts = _with_encoding(parts, encoding)
    else:
        scans = {part: scan_pairs(samples) for part, samples in parts.items()}
        names = declared_classes(datasets["train"], single=False) if task == "multilabel" else ()
        encoding = encoding.fit(scans, names if len(set(names)) == len(names) else (), name, prior)
        parts = {part: samples.with_scan(scans[part]) for part, samples in _with_encoding(parts, encoding).items()}
    details = {**describe_inputs(torch.cat([values.flatten() for values, _ in first])), **encoding.details}
    source = RawDataset(parts["train"], None, None, encoding.labels, task, encoding.notes, details)
    return channels.recorded_in(source.with_parts(parts))


def _seeds_own_generators(config: CustomData) -> bool:
    """Return whether the loader's threads seed them. Of several, one would do so while another draws."""
    return config.threads == 1


def _with_encoding(parts: Mapping[PartName, PairSamples], encoding: TargetEncoding) -> dict[PartName, PairSamples]:
    batcher = replace(parts["train"].batcher, encoding=encoding)
    return {part: replace(samples, batcher=batcher) for part, samples in parts.items()}


def training_batches_on_host(train: TreeSamples | StreamSamples, count: int, batch_size: int) -> list[Batch]:
    """Return batches of `count` training samples in all, or of as many as there are, the same on every rank."""
    samples = (
        train.as_loaded() if isinstance(train, TreeSamples) else TreeSamples.of(train.head, "train", train.batcher)
    )
    return _call_for_batches(samples, count, batch_size)


def example_batch(train: TreeSamples | StreamSamples, batch_size: int) -> Batch:
    """Return a batch of two training samples. With batches of one, whose sizes may differ, it has one of them twice."""
    samples = (
        train.as_loaded() if isinstance(train, TreeSamples) else TreeSamples.of(train.head, "train", train.batcher)
    )
    index = np.arange(2) % min(batch_size, len(samples))
    return train.batcher.reader.call(lambda: samples.read_batch(index))


def _open_parts(
    config: CustomData, datasets: Mapping[PartName, Any], batcher: Batcher, prior: PriorTraining, limits: ReadLimits
) -> tuple[dict[PartName, Part], tuple[str, ...], dict[str, bool]]:
    """Return each dataset with its collate function, notes, and metadata. Evaluated streams are read into memory."""
    parts: dict[PartName, Part] = {
        part: UserStream(each, part, batcher) if is_stream(each) else TreeSamples.of(each, part, batcher)
        for part, each in datasets.items()
    }
    if isinstance(parts["train"], UserStream):
        parts["train"] = replace(parts["train"], start=batcher.reader.call(partial(StreamStart, datasets["train"])))
    batcher.reader.call(partial(_try_first_sample, parts["train"]))
    batcher, notes, details = with_part_collates(parts["train"], config, prior.evaluated or prior.recorded)
    parts = {part: replace(each, batcher=batcher.for_part(part)) for part, each in parts.items()}
    evaluated = {part: each for part, each in parts.items() if part != "train"}
    for each in evaluated.values():
        batcher.reader.call(partial(_try_first_sample, each))
    by_length = not prior.has_begun_without(WHOLE_STREAMS_KEY)
    for part, each in evaluated.items():
        if isinstance(each, UserStream):
            samples, more = read_evaluation_stream(each, limits.evaluation_samples, by_length=by_length)
            parts[part], notes = samples, notes + more
            if limits.evaluation_samples is None and len(samples) > MAX_EVALUATION_SAMPLES:
                details = {**details, WHOLE_STREAMS_KEY: True}
    return parts, notes, details


def _try_first_sample(part: Part) -> None:
    name = part.batcher.name
    samples = next(part.chunks(1)) if isinstance(part, UserStream) else part.read_samples(np.zeros(1, np.int64))
    if isinstance(part.batcher.collate, str) and isinstance(samples[0], int | float | str | None):
        raise ConfigError(
            f"{name}: sample 0 of {part.part!r} is of type {type(samples[0]).__name__}; return an input and its "
            f'target, a dict or a tensor, or make batches of such samples with data.collate: "module:function"'
        )
    if not isinstance(part.batcher.collate, str):
        part.batcher.make_batch(samples * 2, 0, f"a batch of {part.part!r}")


def _call_for_batches(part: Part, count: int, batch_size: int) -> list[Batch]:
    return part.batcher.reader.call(lambda: list(read_batches(part, count, batch_size)))


def _with_task(batcher: Batcher, trials: list[Batch], config: CustomData) -> Batcher:
    """Return a batcher for the configured task, or for that of some batches. Without targets it is custom."""
    task, inputs = "classification" if batcher.soft_classes else config.task, split_batch(trials[0])[0]
    if task == "auto":
        targets = [found for found in map(given_targets, trials) if found is not None and found.ndim]
        if not targets:
            task = "custom"
        elif config.convert_targets:
            task = infer_task(targets, inputs, f"the targets of {config.name}", guesses=True)
        else:
            task = likely_task(targets, inputs)
    is_pair = isinstance(inputs, Tensor) and split_batch(trials[0])[1] is not None
    if task == "custom":
        return replace(batcher, is_pair=is_pair and config.task != "custom" and not config.convert_targets)
    if _have_soft_labels(trials, task):
        batcher = replace(batcher, soft_classes=split_batch(trials[0])[1].shape[-1])
    is_strict = config.encode_targets and config.convert_targets
    shaped_for = sole_input(trials[0]) if is_pair or is_strict else None
    axes = None if shaped_for is None else max(2, shaped_for.dim())
    return replace(batcher, encoding=TargetEncoding(task, is_strict, axes), is_pair=is_pair)


def _have_soft_labels(batches: list[Batch], task: str) -> bool:
    """Return whether the unaugmented batches of a classification have probabilities."""
    found = map(given_targets, batches) if task == "classification" else ()
    return any(targets is not None and are_soft_labels(targets) for targets in found)


def _check_batches(trials: Mapping[PartName, list[Batch]], batcher: Batcher, config: CustomData) -> None:
    """Raise ConfigError unless all parts give batches of one form, which suits the task."""
    name, task, first = batcher.name, batcher.encoding.task, trials["train"][0]
    inputs = split_batch(first)[0]
    if next(iter_tensors(first if task == "custom" else inputs), None) is None:
        raise ConfigError(
            f"{name}: a batch is {describe_tree(first)}, without a tensor of inputs; make tensors of the samples (for "
            f'text: tokenize it) in the dataset, or in data.collate: "module:function"'
        )
    for part, batches in trials.items():
        if _form(batches[0], task) != _form(first, task):
            raise ConfigError(
                f"{name}: a batch of {part!r} is {describe_tree(batches[0])}, but one of 'train' "
                f"{describe_tree(first)}; make them alike or, if a sample is a list of crops, name a function in "
                f"data.collate that joins them, such as monai.data:list_data_collate"
            )
    padded = task == "regression" and config.convert_targets and config.collate == "pad"
    if padded and any(IGNORE_INDEX in batcher.checked_targets(batch, "a batch") for batch in trials["train"]):
        raise ConfigError(
            f"data.collate: pad fills the targets with {IGNORE_INDEX}, which a regression takes for a number; give "
            f'them one size, or mask them in a task of your own (task: {{name: "module:Class"}})'
        )


def _shared_classes(datasets: Mapping[PartName, Any], name: str, task: Task, *, single: bool) -> tuple[str, ...]:
    """Return the names of the training classes. Raises ConfigError if another part gives a number another name."""
    names = declared_classes(datasets["train"], single=single)
    if task == "custom":
        return names
    for part, dataset in datasets.items():
        for number, (ours, theirs) in enumerate(zip(names, declared_classes(dataset, single=single), strict=False)):
            if ours != theirs:
                raise ConfigError(
                    f"{name}: class {number} is {ours!r} in 'train', but {theirs!r} in {part!r}; number the classes "
                    f"of all parts alike (Hugging Face: cast_column with one ClassLabel), or for pairs set "
                    f"data.encode_targets: true"
                )
    return names


def _form(batch: Batch, task: Task) -> Any:
    """Return what batches of all parts have in common: the keys of their tensors, or their number of entries."""
    if isinstance(batch, dict):
        return {key for key, value in batch.items() if isinstance(value, Tensor)}
    if isinstance(batch, list) and task == "custom":  # perhaps an entry for each sample
        return None
    return len(batch) if isinstance(batch, tuple | list) else None


def _fit_encoding(
    datasets: Mapping[PartName, Any],
    parts: Mapping[PartName, Part],
    trials: Mapping[PartName, list[Batch]],
    batcher: Batcher,
    config: CustomData,
    prior: PriorTraining,
    limits: ReadLimits,
) -> tuple[TargetEncoding, dict[PartName, TargetScan]]:
    """Return the batcher's encoding with the model's outputs, and the targets that were read for it."""
    encoding, name, task, first = batcher.encoding, batcher.name, batcher.encoding.task, trials["train"][0]
    if task == "custom":
        given = split_batch(first)[1]
        if not isinstance(given, Tensor) or not given.dim():
            return encoding, {}
        if given.is_floating_point():
            return replace(encoding, labels=numbered_labels(given.shape[-1] if given.dim() > 1 else 1)), {}
    targets = batcher.checked_targets(first, "a batch of 'train'")
    single = targets.ndim == 1
    names = () if targets.dtype.kind == "U" else _shared_classes(datasets, name, task, single=single)
    names = names or numbered_labels(batcher.soft_classes)
    scans = {
        part: scan_trees(parts[part], trials[part], batcher, config.batch_size, has_names=bool(names)) for part in parts
    }
    count_is_guessed = len(scans["train"].values) and not scans["train"].is_complete and not names
    if count_is_guessed and task != "custom" and (single or batcher.is_pair):
        encoding = replace(encoding, notes=(_partial_scan_note(scans["train"]),))
    if task == "classification" and not names:
        inputs: Iterator[Rows] = iter_tensors([split_batch(batch)[0] for batch in trials["train"]])
        if batcher.is_pair:
            inputs = map(as_tokens, inputs)
        token = max((largest_token(tensor) for tensor in inputs if tensor.ndim > 1), default=0)
        values = number_classes(scans, token, config, prior, sizes_model=limits.sizes_model)
        if values is not None:
            return replace(encoding.with_classes(values), details={RENUMBERED_KEY: True}), scans
    if task != "custom":
        check_class_numbers(scans, name)
    elif count_classes(scans) > MAX_CLASSES:
        return replace(encoding, labels=names), scans
    return encoding.fit(scans, names, name, prior), scans


def _describe_targets(
    datasets: Mapping[PartName, Any],
    parts: Mapping[PartName, Part],
    trials: Mapping[PartName, list[Batch]],
    batcher: Batcher,
    config: CustomData,
    prior: PriorTraining,
    limits: ReadLimits,
) -> tuple[TargetEncoding, dict[PartName, TargetScan]]:
    """Return the result of :func:`_fit_encoding` for targets that stay as they are. If they suit no task, it is custom.

    Raises:
        ConfigError: the parts give a class number different names, or the targets lack the form of a given task.
    """
    encoding, name, task, first = batcher.encoding, batcher.name, batcher.encoding.task, trials["train"][0]
    given = given_targets(first)
    if task == "custom" and (given is None or not given.ndim or given.dtype.kind not in "biuf"):
        is_text = given is not None and given.dtype.kind == "U" and config.task == "auto"
        return replace(encoding, notes=(_TEXT_NOTE,) * is_text), {}
    if task == "custom":
        return _fit_encoding(datasets, parts, trials, batcher, config, prior, limits)
    single = (
        batcher.checked_targets(first, "a batch of 'train'").ndim == 1
        if config.task != "auto"
        else task == "classification"
    )
    names = _shared_classes(datasets, name, task, single=single) or numbered_labels(batcher.soft_classes)
    with suppress(ConfigError):
        size, has_names = config.batch_size, bool(names)
        scans = {part: scan_trees(parts[part], trials[part], batcher, size, has_names=has_names) for part in parts}
        if count_classes(scans) <= MAX_CLASSES and (config.task != "auto" or are_class_numbers(scans)):
            notes = _output_notes(scans["train"], task, given, config) if limits.sizes_model and not names else ()
            return replace(encoding.fit(scans, names, name, prior), notes=notes), scans
        return TargetEncoding(labels=numbered_labels(1), notes=(_NO_CLASSES_NOTE,) * limits.sizes_model), {}
    return TargetEncoding(labels=names), {}


def _output_notes(scan: TargetScan, task: Task, given: Array | None, config: CustomData) -> tuple[str, ...]:
    """Return what the user must know if a model gets its outputs from targets that stay as they are."""
    if task in {"regression", "multilabel"}:
        return (_FLAT_NOTE,) * (config.convert_inputs and given is not None and given.ndim == 1)
    if not scan.is_complete:
        return (_partial_scan_note(scan),) * (task == "classification" and len(scan.values) > 0)
    if task != "classification" or not len(classes := scan.values[scan.values >= 0]):
        return ()
    gaps = (
        f"data: training has {len(classes):,} classes, which keep their numbers up to {classes[-1]:,}, with an output "
        f"for each number; data.encode_targets: true numbers them from 0 without gaps"
    )
    return (gaps,) * bool(len(classes) <= classes[-1])


def _partial_scan_note(scan: TargetScan) -> str:
    start = f"data: the classes were looked for in {len(scan.rows):,} samples only; if there are more than"
    if scan.values.dtype.kind == "U":
        return f"{start} {len(scan.values)}, number them from 0 and list them in the dataset's attribute `classes`"
    return f"{start} {scan.values[-1] + 1}, list them in the dataset's attribute `classes`"
