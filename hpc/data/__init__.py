"""Data: readers, splits, sample order, augmentation, and the feed that the engine trains from.

``load`` makes a ``DataSet`` of what the configuration names; a ``InMemoryLoader`` hands out its batches on a device.
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.data_files.locate import locate_data_files
from structlearn.hpc.config.data_files.split_sizes import check_padding
from structlearn.hpc.config.sections.data import (
    CustomData,
    DataConfig,
    Digits,
    ImageFiles,
    InMemoryImages,
    Tabular,
    TextFiles,
)
from structlearn.hpc.config.sections.data_common import IMAGENET_MEAN_STD, MeanStd
from structlearn.hpc.config.sections.data_images import ImageFolders
from structlearn.hpc.data.custom.map_style import MapStyleSamples
from structlearn.hpc.data.dataset import DataSet, InputType, RawDataset, Samples, TensorSamples
from structlearn.hpc.data.loading.batch_loader import BatchLoader
from structlearn.hpc.data.loading.in_memory import InMemoryLoader
from structlearn.hpc.data.loading.streaming import StreamingLoader
from structlearn.hpc.data.pretrained_data import PretrainedData
from structlearn.hpc.data.standardization import TargetScaler, configured_mean_std, loss_targets, mean_std
from structlearn.hpc.data.train_test_split import draw_subset, split_dataset
from structlearn.hpc.errors import ConfigError
from structlearn.seeding import make_generator

__all__ = [
    "BatchLoader",
    "DataSet",
    "InMemoryLoader",
    "TensorSamples",
    "build_loader",
    "limit_evaluation_samples",
    "load_dataset",
    "read_dataset",
]

STATISTICS_SAMPLES: Final = 1000
"""Samples of a user's object from which their mean and standard deviation are taken."""
DIGITS_WHITE: Final = 16


def load_dataset(
    config: DataConfig,
    seed: int,
    *,
    look: bool = True,
    begun: bool = False,
    comm: Communicator | None = None,
    report: Callable[[str], None] = lambda _: None,
    inherited: PretrainedData | None = None,
    known: Collection[str] = (),
) -> DataSet:
    """Read the data set a configuration names, verify it, and split it from the seed.

    The test set is the published one, else a share of all samples. Validation samples are held out next, then
    ``train_size`` is drawn from the rest: so neither depends on ``train_size``. Statistics come last.

    Args:
        config: the section ``data``.
        seed: the master seed; the same seed gives the same split on every rank and machine.
        look: look through a folder of images for damaged files. One rank does that for all.
        begun: the run has trained on these data already, so that the classes of a table are not asked about.
        comm: ranks that all call this, and share the hashing of image files.
        report: called with the progress of that.
        inherited: the data of the weights that the run starts from, whose split, columns and scaling are kept.
        known: classes that the run has. If -100 is among them, custom data keep it as a class.

    Raises:
        ConfigError: files are missing, or the data have fewer samples than are asked for.
        RunError: a file is damaged, or of another form than expected.
    """
    data_seed, earlier = (inherited.data_seed(config, seed), inherited.metadata) if inherited else (seed, None)
    source = read_dataset(
        config, data_seed, look=look, begun=begun, comm=comm, report=report, earlier=earlier, known=known
    )
    scaler: TargetScaler | None = None
    content = ""
    (train, valid, test), split, split_notes = split_dataset(source, config, seed, inherited)
    details, notes = source.details, source.notes
    if source.finish is not None:
        (train, valid, test), details, notes = source.finish(
            [p for p in (train, valid, test) if isinstance(p, TensorSamples)]
        )
    if isinstance(config, ImageFolders):
        from structlearn.hpc.data import image_dataset

        shape: tuple[int, ...] = (3, config.size, config.size)
        measured = mean, std = image_dataset.image_mean_std(train, config)
        kind: InputType = "float32"
        content = image_dataset.content_checksum(train, valid, test)
    else:
        standardise = source.task == "regression" and _standardizes_targets(config)
        inputs, targets = _samples_for_statistics(train, config, many=standardise or inherited is not None)
        scaler = TargetScaler.fit(targets) if standardise else None
        shape = tuple(inputs.shape[1:])
        if isinstance(config, InMemoryImages):
            check_padding(config, *shape[1:])
        mean, std = _input_mean_std(inputs, config)
        measured = mean_std(inputs) if inherited and inputs.dtype != torch.int64 and not mean.dim() else (mean, std)
        kind = "int64" if inputs.dtype == torch.int64 else "float32"
    notes += split_notes
    if inherited is not None:
        mean, std, scaling_notes = inherited.input_scaling(config, (mean, std), measured, details.get("columns", []))
        scaler = inherited.target_scaling(scaler, details.get("target_names", source.labels))
        notes += scaling_notes
    if scaler is None:  # float64 is for the difference from the mean
        train, valid, test = (
            TensorSamples(each.inputs, loss_targets(each.targets)) if isinstance(each, TensorSamples) else each
            for each in (train, valid, test)
        )
    outputs = len(source.labels)
    if not len(valid) and not len(test):
        notes += ("data: there is nothing to validate or test with, so that the run has no score",)
    return DataSet(
        config.name, source.task, train, valid, test, shape, outputs, mean, std, source.labels, kind, notes,
        details, scaler, content, split,
    )  # fmt: skip


def read_dataset(
    config: DataConfig,
    seed: int,
    *,
    look: bool = True,
    about: Mapping[str, Any] | None = None,
    begun: bool = False,
    comm: Communicator | None = None,
    report: Callable[[str], None] = lambda _: None,
    earlier: Mapping[str, Any] | None = None,
    known: Collection[str] = (),
) -> RawDataset:
    """Read the samples that a configuration names, before any split. Other arguments and errors are as for `load`.

    Each reader is imported when it is needed, with the libraries it needs.

    Args:
        config: the section ``data``.
        seed: the master seed.
        look: look through a folder of images for damaged files.
        about: facts about the data that a network was trained on: the inputs of a table are then as it takes them.
        begun: the run has trained on these data already, so that the classes of a table are not asked about.
        comm: ranks that all call this, and share the hashing of image files.
        report: called with the progress of that.
        earlier: like ``about``, for the weights that a run starts from: a table with other columns is read as it is.
        known: classes that the run has, where ``about`` is not given.
    """
    files = locate_data_files(config)
    match config:
        case Digits():
            from structlearn.hpc.data.published import digits

            return digits.read_digits()
        case ImageFolders():
            from structlearn.hpc.data import image_dataset

            return image_dataset.read_image_dataset(
                config, seed, look=look, about=about, earlier=earlier, comm=comm, report=report
            )
        case TextFiles():
            from structlearn.hpc.data.published import character_text

            return character_text.read_character_text(files, config.length, all_characters=bool(about))
        case Tabular():
            from structlearn.hpc.data.tables import tabular_dataset

            return tabular_dataset.read_tabular(config, files, about, begun=begun, earlier=earlier)
        case CustomData():
            from structlearn.hpc.data.custom import user_function

            return user_function.read_custom_data(config, seed, known, about=about, earlier=earlier)
        case ImageFiles():
            return _read_published_images(config.name, files)


def _read_published_images(name: str, files: Mapping[str, Path]) -> RawDataset:
    """Call the reader of a published set of images."""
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


def limit_evaluation_samples(dataset: DataSet, config: DataConfig, max_samples: int | None, seed: int) -> DataSet:
    """Return a data set with ``most`` validation samples and as many test samples at most; None: with all."""
    notes = list(dataset.notes)

    def limit_part(part: Samples, name: str, key: int) -> Samples:
        if max_samples is None or len(part) <= max_samples:
            return part
        notes.append(f"scores are of {max_samples:,} of the {len(part):,} {name} samples (evaluation.samples)")
        return draw_subset(part, max_samples, config, dataset.task, make_generator(seed, "subset", key))

    valid, test = limit_part(dataset.valid, "validation", 1), limit_part(dataset.test, "test", 2)
    return replace(dataset, valid=valid, test=test, notes=tuple(notes))


def build_loader(
    dataset: DataSet,
    config: DataConfig,
    device: torch.device,
    *,
    seed: int,
    rank: int | None,
    world_size: int,
    channels_last: bool = False,
    sharing: int = 1,
    cores: int = 1,
    keep: bool = False,
) -> BatchLoader:
    """Return the batches of a data set for one rank: from memory, or read by threads when they are needed.

    Args:
        dataset: the samples.
        config: the section ``data``.
        device: where batches are wanted.
        seed: the master seed.
        rank: this rank, among those that train; None: it does not train.
        world_size: number of ranks that train.
        channels_last: give images in torch's channels-last memory format.
        sharing: number of ranks that share the device.
        cores: number of this rank's cores, each of which gets a thread that reads samples.
        keep: whether batches for evaluations may be given again: nothing writes into them.

    Raises:
        ConfigError: there are too few samples for one global batch, or a key is not for such samples.
    """
    if channels_last and len(dataset.input_shape) != 3:
        raise ConfigError(
            f"compute.channels_last: only images have channels, but a sample of {dataset.name} is "
            f"{dataset.input_shape}; leave it false"
        )
    if isinstance(dataset.train, TensorSamples):
        return InMemoryLoader(
            dataset, config, device, seed=seed, rank=rank, world_size=world_size, channels_last=channels_last,
            sharing=sharing, keep=keep,
        )  # fmt: skip
    if config.placement == "device":
        raise ConfigError(
            f"data.placement: device is for data in memory, and {dataset.name} gives samples one by one; leave it out"
        )
    return StreamingLoader(
        dataset, config.batch_size, device, seed=seed, rank=rank, world_size=world_size, channels_last=channels_last,
        threads=(isinstance(config, ImageFolders | CustomData) and config.threads) or cores, ahead=config.prefetch,
    )  # fmt: skip


def _standardizes_targets(config: DataConfig) -> bool:
    """Return whether the targets of a regression are to be standardised."""
    return isinstance(config, Tabular | CustomData) and config.standardize_targets


def _samples_for_statistics(train: Samples, config: DataConfig, *, many: bool) -> tuple[Tensor, Tensor]:
    """Return the training samples, or as many as are needed, whose shape, type and statistics those of all are.

    Args:
        train: the training samples.
        config: the section ``data``.
        many: whether statistics are needed even if ``data.normalize`` needs none.
    """
    if isinstance(train, TensorSamples):
        return train.inputs, train.targets
    assert isinstance(train, MapStyleSamples)
    assert isinstance(config, CustomData)
    read = train.read_evenly_spaced(1 if config.normalize != "channel" and not many else STATISTICS_SAMPLES)
    return read.inputs, read.targets


def _input_mean_std(inputs: Tensor, config: DataConfig) -> tuple[Tensor, Tensor]:
    """Return mean and standard deviation by which inputs are scaled; 0 and 1 where they stay as they are.

    Bytes of a user's own are pixels from 0 to 255, on which few networks learn: they are divided by 255.
    """
    if inputs.dtype == torch.int64:
        if isinstance(getattr(config, "normalize", None), MeanStd):
            raise ConfigError("data.normalize: the inputs are int64, which stand for tokens; leave it out")
        return torch.zeros(()), torch.ones(())
    if isinstance(config, InMemoryImages | CustomData) and config.normalize not in {"channel", "none"}:
        numbers = config.normalize if isinstance(config.normalize, MeanStd) else IMAGENET_MEAN_STD
        white = DIGITS_WHITE if isinstance(config, Digits) else 255 if inputs.dtype == torch.uint8 else 1
        return configured_mean_std(numbers, tuple(inputs.shape[1:]), white)
    if isinstance(config, InMemoryImages) and config.normalize == "none":
        shape = (inputs.shape[1], 1, 1)
        return torch.zeros(shape), torch.ones(shape)
    if isinstance(config, CustomData) and config.normalize == "none":
        return torch.zeros(()), torch.tensor(255.0 if inputs.dtype == torch.uint8 else 1.0)
    return mean_std(inputs)
