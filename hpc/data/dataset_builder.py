"""From the ``data`` section to a ``DataSet``: choose the reader, split the samples, and compute their statistics.

To add a kind of data:

1. In ``hpc/config/sections/data.py``, add a subclass of `DataSection` with a `name`, a documented key `root` and the
   property `facts`, and add it to `DataConfig`. The run's id, defaults, checks and tables follow from its `DataFacts`.
   The keys `normalize` and `standardize_targets` work once you declare them, as in `CustomData`.
2. In ``hpc/config/data_files/locate.py``, add a case to `locate_data_files`. Return every file or folder that you will
   read, so that a change is noticed, and raise `ConfigError` if one is missing.
3. Add a module with a function that returns a `RawDataset`, and call it from `read_dataset` here. Its parts are
   `TensorSamples` of tensors or `LazyRows`. Otherwise subclass `LazySamples`, with the abstract methods,
   `read_examples` and, for classes, `strata`. Several threads read those, unless you declare a key `threads`.
   Splitting, scaling, prefetching, resuming and scoring need no more.
4. Test it in ``tests/unit/hpc/data/``, on files that the test writes. ``tests/contract/test_data_kinds.py`` names a
   step that you have left out. Run `make reference`.

If the files' headers give the sizes, add a case to ``hpc/config/data_files/dataset_metadata.py``, so that `submit`
checks them. Otherwise the run does.

``published/__init__.py`` has the steps for another published image dataset.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Final

import numpy as np
import torch
from torch import Tensor

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.data_files.locate import is_table, locate_data_files
from structlearn.hpc.config.data_files.split_sizes import check_padding
from structlearn.hpc.config.data_files.unread_files import unread_files_note
from structlearn.hpc.config.sections.data import (
    CustomData,
    DataConfig,
    Digits,
    ImageFiles,
    InMemoryImages,
    MnistM,
    Tabular,
    TextFiles,
    TokenFiles,
)
from structlearn.hpc.config.sections.data_common import IMAGENET_MEAN_STD, MeanStd, used_normalize
from structlearn.hpc.config.sections.data_images import ImageFolders
from structlearn.hpc.data.augmented_test import refuse_augmented_sets, without_augmented_test
from structlearn.hpc.data.channels_first import move_table_channels
from structlearn.hpc.data.conversions import Conversions
from structlearn.hpc.data.dataset import DataSet, PartName, RawDataset, Samples, TensorSamples
from structlearn.hpc.data.field_layout import FieldLayout
from structlearn.hpc.data.image_preprocessing import ImagePreprocessing, ImageSteps, fit_zca, load_zca
from structlearn.hpc.data.other_shapes import check_input_shape, check_target_shape, pair_shapes
from structlearn.hpc.data.overlap_refusal import refuse_overlap
from structlearn.hpc.data.plain_notes import byte_notes
from structlearn.hpc.data.prior_training import NO_PRIOR_TRAINING, PretrainedData, PriorTraining
from structlearn.hpc.data.reading.lazy_rows import Rows
from structlearn.hpc.data.sample_identity import with_checksums
from structlearn.hpc.data.sample_probes import has_trained_inputs
from structlearn.hpc.data.split_overlap import mark_shared_samples
from structlearn.hpc.data.standardization import TargetScaler, configured_mean_std, loss_targets, mean_std
from structlearn.hpc.data.text_overlap import check_text_overlap
from structlearn.hpc.data.train_test_split import (
    Partition,
    draw_subset,
    split_dataset,
    unknown_history_warning,
    without_trained_samples,
)
from structlearn.hpc.data.trees.batcher import sole_input
from structlearn.hpc.data.trees.stream import StreamSamples
from structlearn.hpc.data.trees.stream_split import DEFAULT_LIMITS, ReadLimits, split_stream
from structlearn.hpc.data.trees.targets import TRIAL_SAMPLES
from structlearn.hpc.data.trees.tree_dataset import example_batch, training_batches_on_host
from structlearn.hpc.data.trees.tree_samples import TreeSamples
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.object_names import DATA_NAME
from structlearn.tasks.batch_tree import describe_tree, map_tensors, split_batch, with_targets
from structlearn.torch_utils.seeding import make_generator

STATISTICS_SAMPLES: Final = 1000
"""Samples of a map-style dataset from which its mean and standard deviation are computed."""
DIGITS_WHITE: Final = 16
_UNSCALED_NOTE: Final = (
    "data: the targets of dicts, streams and collated batches are standardized only with data.encode_targets, and if "
    "they have one size; scale large ones"
)
_NO_SCORE_NOTE: Final = "data: there is nothing to validate or test with, so that the run has no score"


def load_dataset(
    config: DataConfig,
    seed: int,
    prior: PriorTraining = NO_PRIOR_TRAINING,
    *,
    check_files: bool = True,
    comm: Communicator | None = None,
    report: Callable[[str], None] = lambda _: None,
    limits: ReadLimits = DEFAULT_LIMITS,
) -> DataSet:
    """Read, validate and split the dataset that a configuration names.

    The test samples are the published ones, or else a fraction of all samples. Validation samples are held out next,
    and ``train_size`` is drawn from the rest, so neither depends on ``train_size``. Statistics are computed last.

    Args:
        config: the ``data`` section.
        seed: the master seed; the same seed gives the same split on every rank and machine.
        prior: what the model has already been trained on.
        check_files: check a folder of images for damaged files. One rank does this for all.
        comm: ranks that all call this, and share the hashing of images, a ZCA whitening or the search of a corpus.
        report: called with the progress of such work.
        limits: limits on reading custom trees and streams.

    Raises:
        ConfigError: files are missing, the data have fewer samples than requested, or the held-out ones are trained on.
        RunError: a file is damaged or has an unexpected format.
    """
    pretrained = prior.pretrained
    data_seed = prior.data_seed(config, seed)
    source = read_dataset(config, data_seed, prior, check_files=check_files, comm=comm, report=report, limits=limits)
    source, partition = _split(source, config, seed, prior, comm, limits)
    build = _tree_dataset if source.train.is_tree else _pair_dataset
    published = tuple(name for name, part in (("valid", source.valid), ("test", source.test)) if part is not None)
    published += ("test",) * bool(source.test_sets)
    layout = FieldLayout.from_config(config, source.details, prior)
    dataset = replace(build(source, partition, config, pretrained, layout), chosen=source.chosen, published=published)
    dataset = replace(dataset, keys=source.keys, test_sets=source.test_sets)
    if isinstance(config, CustomData):
        dataset = with_checksums(_with_other_shapes(dataset))
    if not prior.resumed:
        for earlier in prior.sources:
            dataset = _check_probes(dataset, config, earlier)
    if pretrained is not None:
        if not prior.resumed:
            _refuse_unknown_split(dataset, config, pretrained)
        dataset = _with_earlier_training(dataset, pretrained)
    dataset = _with_preprocessing(dataset, ImageSteps.from_config(config), prior, comm)
    if not len(dataset.valid) and not len(dataset.test) and not dataset.test_sets:
        return replace(dataset, notes=(*dataset.notes, _NO_SCORE_NOTE))
    return dataset


def _split(
    source: RawDataset,
    config: DataConfig,
    seed: int,
    prior: PriorTraining,
    comm: Communicator | None,
    limits: ReadLimits,
) -> tuple[RawDataset, Partition]:
    """Split samples so that none is both trained on and scored. Also return them with what that has shown."""
    if prior.resumed:  # the run keeps the splits that it began with
        config = replace(config, overlap="allow")
    if source.test_sets:
        assert isinstance(config, CustomData)
        config = replace(config, test=0.0)
        refuse_augmented_sets(source, prior)
        source = without_trained_samples(source, config, prior)
    if source.train.is_stream:
        assert isinstance(config, CustomData)
        return split_stream(source, config, seed, prior, limits)
    if config.facts.excludes_overlap:
        source = mark_shared_samples(source, config, prior)
    elif config.facts.inputs == "tokens" and not prior.resumed:
        source = check_text_overlap(source, config)
    if isinstance(config, CustomData):
        source, config = without_augmented_test(source, config, prior, comm)
    return source, split_dataset(source, config, seed, prior)


def _with_other_shapes(dataset: DataSet) -> DataSet:
    """Note which given splits have another shape than training. Raises ConfigError if the statistics do not apply."""
    given = {name: part for name, part in dataset.parts().items() if name in dataset.published}
    given.update(dataset.test_sets)
    if not given or (trained := pair_shapes(dataset.train)) is None:
        return dataset
    reshaped = list[PartName]()
    for name, part in given.items():
        if (shapes := pair_shapes(part)) is None or shapes == trained:
            continue
        check_input_shape(shapes[0], trained[0], dataset.mean, f"data: the inputs of {name!r}")
        check_target_shape(shapes[1], dataset.scaler, f"data: the targets of {name!r}")
        if name not in dataset.test_sets:
            reshaped.append(name)
    return replace(dataset, reshaped=tuple(reshaped))


def _check_probes(dataset: DataSet, config: DataConfig, earlier: PretrainedData) -> DataSet:
    """Raise ConfigError for held-out samples that were trained on under other indices, or add a note if allowed."""
    history, held = earlier.history, (dataset.valid, dataset.test, *dataset.test_sets.values())
    if history is None or not (len(history.probes) or isinstance(config, CustomData)):
        return dataset
    is_unchanged = earlier.metadata["split"].get("checksum") == dataset.fingerprint()
    if is_unchanged or not any(has_trained_inputs(history, part) for part in held):
        return dataset
    fault = (
        f"{earlier.key}: {earlier.source} was trained on samples that this run would score. Those of a large Dataset "
        f"are known only by their indices, which have changed"
    )
    note = refuse_overlap(config, fault, "give a Subset of the earlier Dataset, or new samples for valid and test")
    return replace(dataset, notes=(*dataset.notes, note))


def _refuse_unknown_split(dataset: DataSet, config: DataConfig, pretrained: PretrainedData) -> None:
    """Raise ConfigError if samples are held out from data like those of the weights, whose samples are not known."""
    is_drawn = any(len(part) for name, part in dataset.parts().items() if name not in {"train", *dataset.published})
    if pretrained.history is not None or dataset.train.is_stream or not is_drawn:
        return
    classes = dataset.labels if dataset.task == "classification" else ()
    columns, earlier = dataset.details.get("columns", []), pretrained.metadata
    is_alike = (dataset.name, list(dataset.labels)) == (earlier["name"], earlier["labels"])
    is_function = isinstance(config, CustomData) and config.name != DATA_NAME  # all given objects have that name
    is_resized = dataset.split is not None and dataset.split.samples != earlier["split"].get("samples")
    has_names = not all(map(str.isdecimal, (*columns, *classes)))
    if is_alike and columns == earlier.get("columns", []) and (has_names or (is_function and is_resized)):
        fault = (
            f"{pretrained.key}: {pretrained.source} was trained on data with these columns and classes, but its split "
            f"cannot be reproduced, so this run may hold out samples that it was trained on"
        )
        refuse_overlap(config, fault, "give the folder of its run, which lists them, or your own held-out splits")


def _with_earlier_training(dataset: DataSet, pretrained: PretrainedData) -> DataSet:
    """Add where the weights' training has ended, and a warning if a large corpus is another than theirs."""
    notes = dataset.notes
    if dataset.train.is_large and pretrained.metadata["split"].get("checksum") != dataset.fingerprint():
        notes += (unknown_history_warning(pretrained),)
    return replace(dataset, notes=notes, order=pretrained.metadata.get("order", {}))


def _with_preprocessing(
    dataset: DataSet, steps: ImageSteps, prior: PriorTraining, comm: Communicator | None
) -> DataSet:
    """Add the preprocessing of small images. A whitening is the run's own, that of its weights, or a new one."""
    pretrained, earlier = prior.pretrained, prior.pretrained_metadata
    earlier_steps = ImageSteps.from_metadata(earlier).without_crop()
    if pretrained is not None and earlier_steps != steps.without_crop():
        note = (
            f"model.weights: the inputs of {pretrained.source} went through {earlier_steps.describe()}, but these go "
            f"through {steps.without_crop().describe()}"
        )
        dataset = replace(dataset, notes=(*dataset.notes, note))
    if steps == ImageSteps():
        return dataset
    preprocessing = ImagePreprocessing(steps, dataset.input_shape, dataset.mean, dataset.std)
    if steps.zca:
        assert isinstance(dataset.train, TensorSamples)
        if prior.zca is not None:
            zca = prior.zca
        elif pretrained is not None and preprocessing.has_values_of(earlier):
            zca = load_zca(Path(pretrained.source))
        else:
            zca = fit_zca(dataset.train.inputs[:], preprocessing, comm)
        preprocessing = replace(preprocessing, zca=zca)
    return replace(dataset, input_shape=preprocessing.input_shape, preprocessing=preprocessing)


def _pair_dataset(
    source: RawDataset, partition: Partition, config: DataConfig, pretrained: PretrainedData | None, layout: FieldLayout
) -> DataSet:
    """Return the dataset of samples whose batches are inputs of one shape, and their targets."""
    scaler: TargetScaler | None = None
    content = source_content = ""
    (train, valid, test), split, split_notes = partition
    details, notes, conversions = source.details, source.notes, Conversions.from_metadata(source.details)
    if source.finish is not None:
        (train, valid, test), encoding_details, encoding_notes = source.finish(
            [p for p in (train, valid, test) if isinstance(p, TensorSamples)]
        )
        details, notes = {**details, **encoding_details}, encoding_notes + notes
    if isinstance(config, ImageFolders):
        from structlearn.hpc.data import image_dataset

        shape: tuple[int, ...] = (3, config.size, config.size)
        measured = mean, std = image_dataset.image_mean_std(train, config)
        kind = "float32"
        scales = True
        assert isinstance(train, image_dataset.ImageSamples)
        content, source_content = image_dataset.content_checksum(train, valid, test), train.source_checksum()
    else:
        is_regression = source.task == "regression" and conversions.targets
        standardize = is_regression and getattr(config, "standardize_targets", False)
        measures = standardize or pretrained is not None or used_normalize(config) == "channel"
        inputs, targets = train.read_examples(
            STATISTICS_SAMPLES if measures else 1 if conversions.inputs else TRIAL_SAMPLES
        )
        layout = layout.for_samples(inputs, targets)
        details = {**details, **layout.metadata()}
        scaler = layout.fit_scaler(targets) if standardize else None
        shape = tuple(inputs.shape[1:])
        if isinstance(config, InMemoryImages):
            check_padding(config, *shape[1:])
        measured = mean, std = torch.zeros(()), torch.ones(())
        scales = _scales_inputs(config, conversions, pretrained)
        if scales:
            measured = mean, std = _input_mean_std(inputs, config, layout)
            if pretrained and inputs.dtype != torch.int64 and not mean.dim():
                measured = mean_std(inputs, layout.input_axis)
        else:
            notes += byte_notes(inputs)
        kind = _input_type(inputs, is_scaled=scales)
    notes += split_notes
    if pretrained is not None and scales:
        mean, std, scaling_notes = pretrained.input_scaling(config, (mean, std), measured, details.get("columns", []))
        notes += scaling_notes
    if pretrained is not None:
        scaler = pretrained.target_scaling(scaler, details.get("target_names", source.labels))
    if scaler is None:  # only a scaler needs float64, to subtract the mean
        train, valid, test = (
            part.with_loss_targets(dtype=conversions.target_type) if isinstance(part, TensorSamples) else part
            for part in (train, valid, test)
        )
    outputs = len(source.labels)
    return DataSet(
        config.name, source.task, train, valid, test, shape, outputs, mean, std, source.labels, kind, notes,
        details, scaler, content, split, source_content=source_content,
    )  # fmt: skip


def _tree_dataset(
    source: RawDataset, partition: Partition, config: DataConfig, pretrained: PretrainedData | None, layout: FieldLayout
) -> DataSet:
    """Return the dataset of samples whose batches are trees. Raises ConfigError if ``normalize`` does not apply."""
    train, valid, test = partition.parts
    valid, test = valid.scored_as("valid"), test.scored_as("test")
    assert isinstance(config, CustomData)
    assert isinstance(train, TreeSamples | StreamSamples)
    example, notes = example_batch(train, config.batch_size), source.notes + partition.notes
    some_batches = cache(lambda: training_batches_on_host(train, STATISTICS_SAMPLES, config.batch_size))
    inputs, mean, std = sole_input(example), torch.zeros(()), torch.ones(())
    if config.normalize != "none" and (inputs is None or inputs.dtype == torch.int64):
        raise ConfigError(
            f"data.normalize: it scales one tensor of inputs that are not tokens, but a batch of {config.name} is "
            f"{describe_tree(example)}; leave it out, and scale the inputs in the dataset or in data.collate"
        )
    layout = layout.for_samples(inputs, split_batch(example)[1])
    conversions, is_pair = train.batcher.conversions, train.batcher.is_pair
    scales = config.normalize != "none" or (is_pair and _scales_inputs(config, conversions, pretrained))
    notes += byte_notes(inputs) if inputs is not None and is_pair and not scales else ()
    input_type = "float32" if inputs is None else _input_type(inputs, is_scaled=scales or conversions.inputs)
    if inputs is not None and inputs.dtype != torch.int64 and scales:
        some = [inputs]
        if config.normalize == "channel" or pretrained is not None:
            some = [each for each in map(sole_input, some_batches()) if each is not None]
        alike = [each for each in some if each.shape[1:] == some[0].shape[1:]]
        if len(alike) < len(some) and config.normalize == "channel":
            raise ConfigError("data.normalize: channel needs inputs of one size; give numbers: {mean: ..., std: ...}")
        mean, std = _input_mean_std(examples := torch.cat(alike), config, layout)
        if pretrained is not None and examples.dim() > 1:
            measured = mean_std(examples, layout.input_axis)
            mean, std, scaling_notes = pretrained.input_scaling(config, (mean, std), measured, [])
            notes += scaling_notes
        example = map_tensors(lambda each: (each - mean) / std if each is inputs else each, example)
    scaler = None
    if source.task == "regression" and conversions.targets:
        if config.standardize_targets and config.encode_targets:
            scaler = _fit_scaler([split_batch(batch)[1] for batch in some_batches()], layout)
        if pretrained is not None:
            scaler = pretrained.target_scaling(scaler, source.labels)
        if config.standardize_targets and scaler is None:
            notes += (_UNSCALED_NOTE,)
        example = with_targets(example, loss_targets(split_batch(example)[1], scaler, conversions.target_type))
    return DataSet(
        config.name, source.task, train, valid, test, () if inputs is None else tuple(inputs.shape[1:]),
        len(source.labels), mean, std, source.labels, input_type, notes, {**source.details, **layout.metadata()},
        scaler, split=partition.split, example_batch=example,
    )  # fmt: skip


def _scales_inputs(config: DataConfig, conversions: Conversions, pretrained: PretrainedData | None) -> bool:
    """Return whether the inputs of pairs are scaled: for a built-in model, by a key, or as its weights have had it."""
    inherits = pretrained is not None and not pretrained.has_scaling(torch.zeros(()), torch.ones(()))
    return conversions.inputs or used_normalize(config) != "none" or inherits


def _input_type(inputs: Rows, *, is_scaled: bool) -> str:
    """Return the name of the type in which the model gets some inputs."""
    is_kept = not is_scaled or inputs.dtype in {torch.int64, torch.float64}
    return str(inputs.dtype).removeprefix("torch.") if is_kept else "float32"


def _fit_scaler(batches: list[Tensor], layout: FieldLayout) -> TargetScaler | None:
    """Return the scaler of batches of targets; None if they differ in size, and so may be padded."""
    if len({targets.shape[1:] for targets in batches}) > 1:
        return None
    targets = torch.cat(batches)
    return layout.fit_scaler(targets[:, None] if targets.dim() == 1 else targets)


def read_dataset(  # noqa: PLR0911 - one for each kind of data
    config: DataConfig,
    seed: int,
    prior: PriorTraining = NO_PRIOR_TRAINING,
    *,
    check_files: bool = True,
    comm: Communicator | None = None,
    report: Callable[[str], None] = lambda _: None,
    limits: ReadLimits = DEFAULT_LIMITS,
) -> RawDataset:
    """Read the samples that a configuration names, without splitting them. Arguments are as for `load_dataset`.

    Each reader is imported on demand, together with the libraries that it needs.
    """
    files = locate_data_files(config)
    match config:
        case Digits():
            from structlearn.hpc.data.published import digits

            return digits.read_digits()
        case ImageFolders():
            from structlearn.hpc.data import image_dataset

            return image_dataset.read_image_dataset(
                config, seed, prior, check_files=check_files, comm=comm, report=report
            )
        case TextFiles():
            from structlearn.hpc.data.published import character_text

            source = character_text.read_character_text(
                files, config.length, config.encoding, all_characters=bool(prior.evaluated)
            )
            return _with_unread_files(source, config, files)
        case TokenFiles():
            from structlearn.hpc.data.published import token_ids

            return token_ids.read_tokens(config, files, prior.outputs, comm, report)
        case Tabular():
            from structlearn.hpc.data.tables import tabular_dataset

            table = _with_unread_files(tabular_dataset.read_tabular(config, files, prior), config, files)
            return move_table_channels(table, config.move_channels, prior.evaluated)
        case CustomData():
            from structlearn.hpc.data import custom_data, dataset_job

            dataset_job.check_code_is_importable(config)
            source = custom_data.read_custom_data(config, seed, prior, limits)
            return dataset_job.with_worker_jobs(source, config, seed)
        case MnistM():
            from structlearn.hpc.data.published import mnist_m

            return mnist_m.read_mnist_m(files, Path(config.backgrounds).expanduser())
        case ImageFiles():
            return _read_published_images(config.name, files)


def _with_unread_files(source: RawDataset, config: TextFiles | Tabular, files: Mapping[str, Path]) -> RawDataset:
    """Add a note on the files that were left out, if the data are a folder."""
    if "all" in files:
        return source
    unread = unread_files_note(Path(config.root).expanduser(), files.values(), is_table)
    return replace(source, notes=(*source.notes, *unread))


def _read_published_images(name: str, files: Mapping[str, Path]) -> RawDataset:
    """Call the reader of a published image dataset."""
    match name:
        case "svhn":
            from structlearn.hpc.data.published import svhn

            return svhn.read_svhn(files)
        case "cifar10" | "cifar100":
            from structlearn.hpc.data.published import cifar

            return cifar.read_cifar(name, files)
        case _:
            from structlearn.hpc.data.published import mnist

            return mnist.read_mnist(name, files)


def limit_evaluation_samples(
    dataset: DataSet, config: DataConfig, max_samples: int | None, seed: int, subset: str = "random"
) -> DataSet:
    """Limit the validation and the test part to `max_samples` each, as ``evaluation.subset`` says; None: no limit."""
    notes = list(dataset.notes)
    positions = list(dataset.split.indices) if dataset.split else []

    def limit_part(part: Samples, name: str, key: int) -> Samples:
        if max_samples is None or len(part) <= max_samples:
            return part
        which = f"the first {max_samples:,}" if subset == "first" else f"{max_samples:,}"
        notes.append(f"scores during training are of {which} of the {len(part):,} {name} samples (evaluation.samples)")
        if subset == "first":
            index = np.arange(max_samples)
        else:
            index = draw_subset(part, max_samples, config, dataset.task, make_generator(seed, "subset", key))
        if positions:
            whole = positions[key]
            positions[key] = whole.start + index if isinstance(whole, range) else whole[index]
        return part.select(torch.from_numpy(index))

    valid, test = limit_part(dataset.valid, "validation", 1), limit_part(dataset.test, "test", 2)
    split = dataset.split._replace(indices=tuple(positions)) if dataset.split else None
    return replace(dataset, valid=valid, test=test, notes=tuple(notes), split=split)


def white_value(config: DataConfig) -> int:
    """Return the stored value of a white pixel."""
    return DIGITS_WHITE if isinstance(config, Digits) else 255


def _input_mean_std(inputs: Rows, config: DataConfig, layout: FieldLayout) -> tuple[Tensor, Tensor]:
    """Return the mean and standard deviation that normalize the inputs; 0 and 1 if they are not normalized.

    Custom uint8 inputs are taken for pixels and divided by 255, because few models learn on values from 0 to 255.
    """
    normalize = used_normalize(config)
    if inputs.dtype == torch.bool and normalize != "none":
        raise ConfigError("data.normalize: the inputs are bool; leave it out, or set data.convert_inputs: true")
    if inputs.dtype == torch.int64:
        if isinstance(normalize, MeanStd):
            raise ConfigError("data.normalize: the inputs are int64, which stand for tokens; leave it out")
        return torch.zeros(()), torch.ones(())
    if normalize not in {"channel", "none"}:
        numbers = normalize if isinstance(normalize, MeanStd) else IMAGENET_MEAN_STD
        white = white_value(config) if isinstance(config, Digits) or inputs.dtype == torch.uint8 else 1
        return configured_mean_std(numbers, tuple(inputs.shape[1:]), white, layout.input_axis)
    if normalize == "none" and config.facts.inputs == "images":
        shape = (inputs.shape[1], 1, 1)
        return torch.zeros(shape), torch.ones(shape)
    if normalize == "none":
        return torch.zeros(()), torch.tensor(255.0 if inputs.dtype == torch.uint8 else 1.0)
    return layout.measure_inputs(inputs)
