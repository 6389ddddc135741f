"""Check that the data set exists, is large enough, and suits the model."""

import shlex
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from structlearn.hpc.config.checks.single_sample_checks import single_pixel_problems
from structlearn.hpc.config.data_files.dataset_metadata import DatasetMetadata, read_dataset_metadata
from structlearn.hpc.config.data_files.image_roots import is_shard
from structlearn.hpc.config.data_files.locate import is_table, locate_data_files
from structlearn.hpc.config.data_files.split_sizes import check_padding, split_sizes, steps_per_epoch
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.data import DataConfig, InMemoryImages, TokenFiles
from structlearn.hpc.config.sections.data_common import MeanStd, channel_problems, used_normalize
from structlearn.hpc.config.sections.data_images import ImageFolders
from structlearn.hpc.config.sections.model import (
    AlexNet,
    CustomModel,
    Lstm,
    Mlp,
    PooledModel,
    TokenModel,
    min_image_side,
    uses_small_stem,
)
from structlearn.hpc.runtime.errors import ConfigError, collect_problems

MANY_SHARDS: Final = 50
REUSE_SIZES_S: Final = 60.0
"""How long the sizes of a corpus with many shards are reused. Each run reads them again for itself."""
_RECENT_CORPORA: Final[dict[tuple[Path, str | None, int], tuple[float, DatasetMetadata]]] = {}


def unused_data_key_problems(config: Config) -> Iterator[str]:
    """Check for data keys that belong to another task or model."""
    data, task = config.data, config.data.facts.task
    if getattr(data, "standardize_targets", False) and task not in {"regression", "auto"}:
        yield f"data.standardize_targets: true is for a regression, but data.task is {task}; leave it out"
    has_classes = task not in {"regression", "auto", "custom"}
    if getattr(data, "channel_axis", None) is not None and has_classes and used_normalize(data) == "none":
        yield f"data.channel_axis: it is for data.normalize or a regression, but data.task is {task}; leave it out"
    if data.carries_state and not isinstance(config.model, Lstm):
        yield f"data.carry: true is for the state of model.name: lstm, but it is {config.model.name}; leave it out"


def model_data_problems(config: Config) -> Iterator[str]:
    """Check that the model accepts this kind of data."""
    data, model, inputs = config.data, config.model, config.data.facts.inputs
    images = inputs == "images" or (inputs == "arrays" and _array_metadata(data).image is not None)
    if config.compute.channels_last and not images and inputs != "unknown":
        yield f"compute.channels_last: only images have channels, but data.name is {data.name}; leave it false"
    if isinstance(model, CustomModel) or inputs == "unknown":  # these are checked when they are loaded
        return
    if (inputs == "tokens") != isinstance(model, TokenModel):
        fitting = "lstm, gpt or llama" if inputs == "tokens" else "any network but lstm, gpt and llama"
        yield f"model.name: {model.name} does not take the data set {data.name}; use {fitting}"
    elif not images and not isinstance(model, Mlp | TokenModel):
        yield (
            f"model.name: {model.name} needs images, but data.name is {data.name}; use mlp, or an npz file whose x is "
            f"(samples, channels, height, width)"
        )


def _array_metadata(data: DataConfig) -> DatasetMetadata:
    """Return the sizes of arrays; empty if their files are missing, which another check reports."""
    try:
        return read_dataset_metadata(data, locate_data_files(data))
    except ConfigError:
        return DatasetMetadata()


def _read_metadata(data: DataConfig) -> DatasetMetadata:
    """Return the sizes of a data set. Those of many shards are reused: `submit` checks each setting of a sweep."""
    if not isinstance(data, TokenFiles):
        return read_dataset_metadata(data, locate_data_files(data))
    key = Path(data.root).expanduser().absolute(), data.dtype, data.length
    if key in _RECENT_CORPORA and time.monotonic() < _RECENT_CORPORA[key][0]:
        return _RECENT_CORPORA[key][1]
    files = locate_data_files(data)
    metadata = read_dataset_metadata(data, files)
    if len(files) >= MANY_SHARDS:
        _RECENT_CORPORA[key] = time.monotonic() + REUSE_SIZES_S, metadata
    return metadata


def dataset_problems(config: Config, ranks: int) -> Iterator[str]:
    """Check that the files exist, hold enough samples for all workers, and have images of a suitable size."""
    data = config.data
    try:
        metadata = _read_metadata(data)
    except ConfigError as error:
        yield from error.problems
        return
    if (samples := metadata.samples) is not None:
        yield from collect_problems(
            lambda: steps_per_epoch(split_sizes(data, *samples)[0], data.batch_size, ranks, config.accumulate)
        )
    if (image := metadata.image) is not None:
        if isinstance(data, InMemoryImages):
            yield from collect_problems(lambda: check_padding(data, *image))
        crop = data.augment.crop if isinstance(data, InMemoryImages) else None
        yield from _image_size_problems(config, crop or image[0], crop or image[1])
        yield from single_pixel_problems(config, crop or image[0], crop or image[1])
    if isinstance(data, ImageFolders):
        yield from _image_folder_problems(config, data)


def _image_folder_problems(config: Config, data: ImageFolders) -> Iterator[str]:
    """Check the keys of image data that are read from disk during training."""
    if data.placement == "device":
        yield "data.placement: device is for data sets in memory, and images are read from their files; leave it out"
    if isinstance(data.normalize, MeanStd):
        yield from channel_problems(data.normalize, 3, pixels=True)
    root = Path(data.root).expanduser()
    if data.stage is not None and (not root.is_file() or is_shard(root) or is_table(root)):
        yield (
            f"data.stage: it copies one file, but data.root is {'a folder' if root.is_dir() else 'not packed'}; pack "
            f"it: structlearn data pack {shlex.quote(data.root)} --out FILE.h5"
        )
    yield from _training_size_problems(config, data)


def _training_size_problems(config: Config, data: ImageFolders) -> Iterator[str]:
    """Check the keys that make training images smaller than those of evaluation."""
    final_size = data.train_crop_size or data.size
    final_key = "data.train_crop_size" if data.train_crop_size else "data.size"
    if final_size > data.size:
        yield f"{final_key}: got {final_size}, above data.size: {data.size}; make it smaller, or leave it out"
    elif final_size < data.size:
        yield from _smaller_image_problems(config, data, final_key, final_key, final_size)
    if data.grow is None:
        return
    if data.grow.size >= final_size:
        yield f"data.grow.size: got {data.grow.size}, but images grow to {final_key}: {final_size}; make it smaller"
    else:
        yield from _smaller_image_problems(config, data, "data.grow", "data.grow.size", data.grow.size)


def _smaller_image_problems(config: Config, data: ImageFolders, key: str, size_key: str, size: int) -> Iterator[str]:
    """Check that the model, which is built for ``data.size``, also takes the smaller images that `key` asks for."""
    if not isinstance(config.model, PooledModel | CustomModel):
        yield (
            f"{key}: {config.model.name} takes images of one size; take one that pools over any size, "
            f"such as resnet18, or leave it out"
        )
    elif size < (least := min_image_side(config.model, data.size)):
        yield (
            f"{size_key}: got {size}, but {config.model.name} takes images of {least} x {least} pixels or "
            f"more, in its form for data.size: {data.size}; make it larger"
        )


def _image_size_problems(config: Config, height: int, width: int) -> Iterator[str]:
    """Check that the model accepts images of this size."""
    model = config.model
    side = min(height, width)
    if isinstance(model, AlexNet) and not uses_small_stem(model, side) and (model.kernel, model.pool) != (3, 3):
        yield (
            f"model: kernel: {model.kernel} and pool: {model.pool} belong to alexnet's form for small images, but "
            f"it is the one for ImageNet here; leave them out, or set model.stem: cifar"
        )
    elif side < (least := min_image_side(model, side)) and getattr(model, "weights", None) is not None:
        yield (
            f"model.name: {model.name} takes images of {least} x {least} pixels or more in the form of model.weights, "
            f"but those of {config.data.name} have {height} x {width}; make them larger, or take another network"
        )
    elif side < least:
        yield (
            f"model.name: {model.name} takes images of {least} x {least} pixels or more, but those of "
            f"{config.data.name} have {height} x {width}; take a network with fewer poolings, such as cnn or resnet18"
        )
