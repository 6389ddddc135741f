"""Datasets of image files. They are read when a batch needs them, and threads or workers decode them."""

import math
import os
import shlex
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import cache, partial
from itertools import chain
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.sections.data_common import IMAGENET_MEAN_STD, used_normalize
from structlearn.hpc.config.sections.data_images import NO_COLUMNS, CustomImages, ImageColumns, ImageFolders, ImageNet
from structlearn.hpc.data import standardization
from structlearn.hpc.data.dataset import RawDataset, Samples
from structlearn.hpc.data.image_slots import DRAWS_PER_IMAGE, MIXING_COLUMNS, Draws, SlotFiller, filling_job
from structlearn.hpc.data.image_transform import TRANSFORM_KEY, ImageTransform, TrialChecksums
from structlearn.hpc.data.lazy_samples import BatchFormat, LazySamples, RawBatch
from structlearn.hpc.data.loading.mixup_cutmix import BatchMixer
from structlearn.hpc.data.prior_training import NO_PRIOR_TRAINING, PriorTraining
from structlearn.hpc.data.reading.overlapped_reads import map_overlapped
from structlearn.hpc.data.reading.prefetch import PendingBatch, pin_batch
from structlearn.hpc.data.reading.reader_threads import ReaderThreads
from structlearn.hpc.data.standardization import configured_mean_std
from structlearn.hpc.data.tables import read_path_table
from structlearn.hpc.data.workers.pool import CHANNELS_PER_WORKER, WorkerJob, WorkerPool, check_importable
from structlearn.hpc.images.bit_depth import PixelRanges, describe_ranges, range_fits
from structlearn.hpc.images.content_hash import Keys, content_keys, keys_checksum
from structlearn.hpc.images.file_scan import IMAGE_EXTENSIONS, MAX_NAMES_SHOWN, is_image, scan_images, skipped_note
from structlearn.hpc.images.image_folder import ImageFolder, check_classes_differ
from structlearn.hpc.images.image_source import ImageListing, ImageSource, NameArray
from structlearn.hpc.images.imagenet import are_wordnet_ids
from structlearn.hpc.images.inspection import find_obviously_damaged, measure_ranges
from structlearn.hpc.images.open_dataset import describe_listing, open_images, open_unlabelled
from structlearn.hpc.images.packed_file import PackedFile
from structlearn.hpc.images.scored_images import open_images_to_score
from structlearn.hpc.images.split_folders import normalize_name
from structlearn.hpc.images.transforms import LookupNormalizer
from structlearn.hpc.machine.cores_and_mpi import count_cpu_cores
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.torch_utils.buffer_pool import BufferPool
from structlearn.torch_utils.seeding import per_sample_uniforms

STATISTICS_IMAGES: Final = 1000
"""Images from which mean and standard deviation are computed; a quarter as many if they have more than 8 bits."""
MAX_PRECHECKED_FILES: Final = 100_000
"""Folders with up to this many files are checked for damaged images before a run, which takes a few seconds."""
MAX_IMAGES_PER_TASK: Final = 16
"""Images that a thread takes from a batch at once, at most."""
MAX_UNDECODED_BYTES: Final = 1 << 24
"""Bytes of image files that a thread reads before it decodes them, going by the largest one so far."""
MIN_TASKS_PER_BATCH: Final = 4
"""Minimum number of thread tasks per batch. With prefetching, several times as many are queued."""


class _Scaling(NamedTuple):
    """How the slots of batches in one format are normalized: in a thread, and in a worker."""

    to: BatchFormat
    normalizer: LookupNormalizer | None
    job: WorkerJob


class ImageSamples(LazySamples):
    """A subset of the images of a source.

    Args:
        source: the images.
        indices: the images' indices in the source.
        config: the ``data`` section.
        seed: the master seed, which determines all augmentation.
        keys: returns the content keys of all images of the source; None: they are computed when first needed.
        ranges: black and white of images of more than 8 bits. If there are any, all images are read as float32.
    """

    def __init__(
        self,
        source: ImageSource,
        indices: npt.NDArray[np.int64],
        config: ImageFolders,
        seed: int,
        keys: Callable[[], Keys] | None = None,
        ranges: PixelRanges | None = None,
    ) -> None:
        self.ranges = ranges or {}
        self._dtype = np.float32 if ranges else np.uint8
        self._keys = keys or cache(partial(content_keys, source))
        self.source, self.indices, self.config, self._seed = source, indices, config, seed
        self._classes = source.listing.labels[indices].astype(np.int64)
        self._mixing = BatchMixer(config.augment, len(source.listing.classes))
        self.mixes_with_predecessor = self._mixing.soft
        self._buffers = BufferPool(config.prefetch + 2)  # for the batches ahead, the one in work, and the next
        self._scaled: _Scaling | None = None
        self._transform: ImageTransform | None = None
        self._checksums: dict[int, TrialChecksums] = {}
        """Those of the transform in the latest epoch. A callback may change it, which no worker would see."""
        self._largest_file = 0

    def __len__(self) -> int:
        return len(self.indices)

    @property
    def strata(self) -> npt.NDArray[np.int64]:
        """The class of each image."""
        return self._classes

    def select(self, index: Tensor) -> Self:
        """Return the images with these indices."""
        indices = self.indices[index.numpy()]
        return type(self)(self.source, indices, self.config, self._seed, self._keys, self.ranges)

    def fingerprint(self) -> str:
        """Return a string that changes with the names, the labels and the selection of images."""
        return f"{self.source.listing.fingerprint()} {zlib.crc32(self.indices.astype('<i8').tobytes()):08x}"

    def sample_keys(self) -> npt.NDArray[np.uint64]:
        """Return a key for each image, (N,), which depends on its file's content alone."""
        return self._keys()[self.indices]

    def source_checksum(self) -> str:
        """Return a checksum of the content of all images of the source, whichever of them the seed has selected."""
        return keys_checksum(self._keys())

    def read_evenly_spaced(self, most: int) -> Tensor:
        """Read up to `most` evenly spaced images without augmentation: (n, 3, size, size), from 0 to 255."""
        indices = self.indices[np.linspace(0, len(self) - 1, min(most, len(self))).astype(np.int64)]
        pixels = np.empty((len(indices), self.config.size, self.config.size, 3), self._dtype)
        spans = [slice(start, start + MAX_IMAGES_PER_TASK) for start in range(0, len(indices), MAX_IMAGES_PER_TASK)]
        filler = SlotFiller(self.config, self.ranges, _unreadable_advice(self.config))
        with ThreadPoolExecutor(count_cpu_cores()) as threads:
            list(threads.map(lambda span: self._fill_slots(filler, pixels[span], indices[span], None), spans))
        return torch.from_numpy(pixels).permute(0, 3, 1, 2)

    def start_batch(
        self, index: npt.NDArray[np.int64], epoch: int | None, threads: ReaderThreads, to: BatchFormat
    ) -> PendingBatch:
        """Start reading a batch. In training, the epoch determines the augmentation and the image size."""
        transform = None if epoch is None else self._load_transform(epoch, threads.deadline_s)
        scale = self._scaling(to).normalizer
        filler = SlotFiller(self.config, self.ranges, _unreadable_advice(self.config), scale, transform)
        return self._start_tasks(partial(self._fill_slots, filler), index, epoch, threads, to)

    def batches_for_workers(self, workers: int, *, training: bool) -> int:
        """Return enough batches to give each channel a task. Evaluation runs none of the user's code."""
        return math.ceil(CHANNELS_PER_WORKER * workers / MIN_TASKS_PER_BATCH) if training else 0

    def start_in_workers(
        self, index: npt.NDArray[np.int64], epoch: int | None, workers: WorkerPool, to: BatchFormat
    ) -> PendingBatch:
        """Start a training batch whose files the rank reads, and whose images the workers make."""
        assert epoch is not None
        threads = workers.start()
        if epoch not in self._checksums:
            transform = self._load_transform(epoch, workers.deadline_s)
            size = image_size_at(self.config, epoch)
            self._checksums = {epoch: () if transform is None else transform.checksums(size)}
        fill = partial(self._fill_in_worker, workers, self._scaling(to).job, self._checksums[epoch])
        return self._start_tasks(fill, index, epoch, threads, to)

    def _load_transform(self, epoch: int, deadline_s: float) -> ImageTransform | None:
        """Return the user's transform, if there is one. It is cached."""
        name = self.config.augment.transform
        if name is not None and self._transform is None:
            self._transform = ImageTransform(name, image_size_at(self.config, epoch), deadline_s)
        return self._transform

    def _start_tasks(
        self,
        fill: Callable[[npt.NDArray[Any], npt.NDArray[np.int64], Any], None],
        index: npt.NDArray[np.int64],
        epoch: int | None,
        threads: ReaderThreads,
        to: BatchFormat,
    ) -> PendingBatch:
        """Divide a batch into tasks, each of which calls `fill` with some slots, their images and their draws."""
        indices, changes = self.indices[index], None
        draws: Draws | None = None
        size = self.config.size if epoch is None else image_size_at(self.config, epoch)
        if epoch is not None:
            draws = per_sample_uniforms(self._seed, "augment", epoch, indices, DRAWS_PER_IMAGE)
            changes = self._mixing.draw(draws[:, MIXING_COLUMNS], size)
        here = self._scaling(to).normalizer is not None
        planes = here and not to.channels_last
        shape = (len(indices), 3, size, size) if planes else (len(indices), size, size, 3)
        pinned = to.device.type == "cuda"
        images = torch.empty(shape, dtype=torch.float32 if here else torch.uint8, pin_memory=pinned)
        if not pinned:
            images = self._buffers.take(images)
        count = min(MAX_IMAGES_PER_TASK, -(-len(indices) // MIN_TASKS_PER_BATCH))
        slots = images.numpy()
        tasks = []
        for start in range(0, len(indices), count):
            part = slice(start, start + count)
            tasks.append(
                threads.submit(partial(fill, slots[part], indices[part], None if draws is None else draws[part]))
            )
        read = RawBatch(images if planes else images.permute(0, 3, 1, 2), torch.from_numpy(self.strata[index]), changes)
        return PendingBatch(tasks, partial(pin_batch, read, to.device))  # the images are pinned already

    def _scaling(self, to: BatchFormat) -> _Scaling:
        """Return how slots are normalized. Those of 8-bit images for a GPU are not, since bytes are cheaper to copy."""
        if self._scaled is None or self._scaled.to is not to:
            mean_std = None
            if to.device.type == "cpu" or self.ranges:
                mean_std = [values.flatten().expand(3).cpu().numpy() for values in (to.mean, to.std)]
            job = filling_job(self.config, self.ranges, _unreadable_advice(self.config), mean_std)
            self._scaled = _Scaling(to, None if mean_std is None else LookupNormalizer(*mean_std), job)
        return self._scaled

    def _fill_slots(
        self, filler: SlotFiller, slots: npt.NDArray[Any], indices: npt.NDArray[np.int64], draws: Draws | None
    ) -> None:
        numbers = indices.tolist()
        contents = chain.from_iterable(self._read_files(numbers))
        filler.fill(slots, contents, draws, lambda slot: self.source.describe(numbers[slot]))

    def _fill_in_worker(
        self,
        workers: WorkerPool,
        job: WorkerJob,
        checksums: TrialChecksums,
        slots: npt.NDArray[Any],
        indices: npt.NDArray[np.int64],
        draws: Draws,
    ) -> None:
        start = 0
        for contents in self._read_files(indices.tolist()):
            some = slice(start, start + len(contents))
            names = list(map(self.source.describe, indices[some].tolist()))
            destination = torch.from_numpy(slots[some])
            arguments = slots[some].shape, contents, draws[some], names, checksums
            workers.call(job, *arguments, allocate=lambda *_: destination)  # noqa: B023 - it is called at once
            start = some.stop

    def _read_files(self, indices: list[int]) -> Iterator[list[bytes]]:
        """Yield the encoded images in order, several at a time, so that their reads can overlap."""
        while indices:
            count = max(1, MAX_UNDECODED_BYTES // (self._largest_file or MAX_UNDECODED_BYTES))
            some, indices = indices[:count], indices[count:]
            contents = map_overlapped(self.source.read, some)
            self._largest_file = max(self._largest_file, *map(len, contents))
            yield contents

    def finish_batch(self, read: RawBatch, to: BatchFormat, *, training: bool) -> tuple[Tensor, Tensor]:
        """Return normalized images and their targets. In training, apply random erasing, Mixup and CutMix."""
        images, targets = read.inputs, read.targets
        if not images.is_floating_point():
            images = (images - to.mean).div_(to.std)
        if training:
            images, targets = self._mixing.mix(images, targets, read.changes)
        return to.lay_out(images), targets


def _unreadable_advice(config: ImageFolders) -> str:
    return (
        f"To see all that cannot be read: structlearn data verify {shlex.quote(config.root)}; remove them, or pack "
        f"the folder, which leaves them out"
    )


def final_training_size(config: ImageFolders) -> int:
    """Return the side length of the training images once they have grown."""
    return config.train_crop_size or config.size


def image_size_at(config: ImageFolders, epoch: int) -> int:
    """Return the side length of the training images in an epoch."""
    grow, final_size = config.grow, final_training_size(config)
    if grow is None or epoch >= grow.epochs:
        return final_size
    return grow.size + (final_size - grow.size) * epoch // grow.epochs // 32 * 32


def image_mean_std(images: Samples, config: ImageFolders) -> tuple[Tensor, Tensor]:
    """Return the per-channel mean and standard deviation, (3, 1, 1), with which images are normalized."""
    normalize = used_normalize(config)
    if normalize == "none":
        return torch.zeros(3, 1, 1), torch.ones(3, 1, 1)
    if normalize != "channel":
        numbers = IMAGENET_MEAN_STD if normalize == "imagenet" else normalize
        return configured_mean_std(numbers, (3, config.size, config.size), 255)
    assert isinstance(images, ImageSamples)
    return standardization.mean_std(
        images.read_evenly_spaced(STATISTICS_IMAGES // 4 if images.ranges else STATISTICS_IMAGES)
    )


def content_checksum(*parts: Samples) -> str:
    """Return a checksum of the content of all images of these parts."""
    return keys_checksum(np.concatenate([part.sample_keys() for part in parts if isinstance(part, ImageSamples)]))


def read_image_dataset(
    config: ImageFolders,
    seed: int,
    prior: PriorTraining = NO_PRIOR_TRAINING,
    *,
    check_files: bool = True,
    comm: Communicator | None = None,
    report: Callable[[str], None] = lambda _: None,
) -> RawDataset:
    """List the images of a folder, tar shards, a table or a packed file. They are read later.

    Args:
        config: the ``data`` section.
        seed: the master seed.
        prior: the model's prior training, whose class names and pixel ranges are kept. Those of pretrained weights
            are kept only if they suit these images.
        check_files: check a folder for obviously damaged files.
        comm: ranks that all call this and share the hashing of the files; None: they are hashed on demand.
        report: called with the progress of the hashing.

    Raises:
        ConfigError: there are no images, or they are laid out differently.
        RunError: some cannot be read.
    """
    if config.workers and config.augment.transform is not None:
        check_importable(TRANSFORM_KEY, config.augment.transform)
    open_source: Callable[..., ImageSource] = open_images
    if prior.evaluated:
        open_source = partial(open_images_to_score, classes=prior.evaluated["labels"])
    source = open_source(
        Path(config.root), imagenet=isinstance(config, ImageNet),
        columns=_named_columns(config), read_table=partial(read_path_table, encoding=config.encoding),
        encoding=config.encoding,
    )  # fmt: skip
    if (
        isinstance(config, CustomImages)
        and config.similar_classes == "refuse"
        and not (prior.resumed or prior.evaluated)
    ):
        check_classes_differ(config.root, source.listing.classes)
    if check_files and not isinstance(source, PackedFile) and len(source.listing) <= MAX_PRECHECKED_FILES:
        _check_not_damaged(source, config)
    if comm is None:
        keys = cache(partial(content_keys, source, report=report))
    else:
        keys = cache(partial(content_keys, source, rank=comm.rank, gather=comm.all_gather, report=report))
        keys()  # now, while all ranks are here
    metadata = prior.evaluated or prior.pretrained_metadata
    if prior.recorded:
        ranges, scaled = _pixel_ranges(source, config, prior.recorded)
    else:
        ranges, scaled = _pixel_ranges(source, config, metadata, retraining=prior.evaluated is None)
    items = {
        part: ImageSamples(source, np.arange(indices.start, indices.stop), config, seed, keys, ranges)
        for part, indices in source.listing.parts.items()
    }
    found = source.listing
    known = {normalize_name(name): name for name in metadata.get("labels", ())}
    classes = tuple(known.get(normalize_name(name), name) for name in found.classes)
    notes = (f"{config.root}: {describe_listing(found)}", *found.notes, *scaled, *_enlargement_notes(found, config))
    if prior.evaluated:
        classes, class_notes = _match_scored_classes(config.root, classes, prior.evaluated["labels"])
        notes += class_notes
    details = {"centre": config.centre, **({"pixel_ranges": ranges} if ranges else {})}
    chosen = {f"columns.{key}": column for key, column in found.columns.items()}
    valid, test = items.get("valid"), items.get("test")
    return RawDataset(items["train"], valid, test, classes, notes=notes, details=details, chosen=chosen)


def _enlargement_notes(listing: ImageListing, config: ImageFolders) -> list[str]:
    """Warn if the center crop needs more pixels than packing has left."""
    needed = round(config.size / config.centre)
    if listing.packed_size is None or listing.packed_size >= needed:
        return []
    warning = (
        f"warning: {config.root} was packed with --size {listing.packed_size}, and crops of {config.size} pixels "
        f"enlarge its images again; to keep their detail, pack the originals with --size {needed} or more"
    )
    return [warning]


def _match_scored_classes(
    root: str, found: tuple[str, ...], known: Sequence[str]
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the classes of images under the names that a finished model has for them, and notes for the user."""
    if are_wordnet_ids(known) and set(found) == set(map(str, range(len(known)))):  # as in ImageNetV2
        ids = sorted(known)
        note = f"{root}: the class numbers are taken for the model's WordNet ids in sorted order, so 0 is {ids[0]}"
        return tuple(ids[int(number)] for number in found), (note,)
    if set(found) < set(known):
        note = f"{root}: has {len(found):,} of the model's {len(known):,} classes; the model still chooses among all"
        return found, (note,)
    return found, ()


def _named_columns(config: ImageFolders) -> ImageColumns:
    return config.columns if isinstance(config, CustomImages) else NO_COLUMNS


def read_unlabelled_images(
    path: Path, config: ImageFolders, metadata: Mapping[str, Any]
) -> tuple[ImageSamples, list[str]]:
    """Open images for prediction. Also return notes for the user.

    Args:
        path: one image, a folder of images, tar shards, a table of paths, or a packed file.
        config: the run's ``data`` section.
        metadata: the metadata of the run's training data.

    Raises:
        ConfigError: there are no images.
    """
    source: ImageSource
    notes, config = list[str](), replace(config, root=str(path))
    read_table = partial(read_path_table, encoding=config.encoding)
    if listed := open_unlabelled(path, _named_columns(config), read_table, config.encoding):
        source = listed
    elif path.is_file() and not is_image(os.fsencode(path)):
        source = PackedFile(path)
    else:
        if path.is_file():
            base, names = path.parent, NameArray.from_names([os.fsencode(path.name)])
        else:
            base = path.resolve().parent
            names, skipped = scan_images(base, path.resolve())
            notes = skipped_note(path, skipped)
        if not names:
            raise ConfigError(
                [f"{path}: there are no images in it or below it; they end in {', '.join(IMAGE_EXTENSIONS)}", *notes]
            )
        source = ImageFolder(base, ImageListing(tuple(metadata["labels"]), np.zeros(len(names), np.int32), {}, names))
    ranges, scaled = _pixel_ranges(source, config, metadata)
    return ImageSamples(source, np.arange(len(source.listing)), config, 0, ranges=ranges), notes + scaled


def _pixel_ranges(
    source: ImageSource, config: ImageFolders, metadata: Mapping[str, Any], *, retraining: bool = False
) -> tuple[PixelRanges, list[str]]:
    """Return black and white for images of more than 8 bits, and a note. A trained model's ranges take precedence."""
    measured = measure_ranges(source)
    stored = {name: old for name, old in metadata.get("default_pixel_ranges", {}).items() if name in measured}
    stored |= metadata.get("pixel_ranges", {})
    trained = stored
    if retraining:
        trained = {name: old for name, old in trained.items() if name in measured and range_fits(old, measured[name])}
    ranges = measured | trained
    used = describe_ranges({name: ranges[name] for name in measured})
    if measured.keys() <= trained.keys():
        remark = ", as in training"
    else:
        changed = retraining and metadata and any(ranges[name] != stored.get(name) for name in measured)
        remark = "; model.weights was not trained with this range" if changed else ""
    return ranges, [f"{config.root}: {used}{remark}"] * bool(used)


def _check_not_damaged(source: ImageSource, config: ImageFolders) -> None:
    if problems := find_obviously_damaged(source):
        more = f" and {len(problems) - MAX_NAMES_SHOWN:,} more" if len(problems) > MAX_NAMES_SHOWN else ""
        listed = "; ".join(f"{path} {reason}" for path, reason in problems[:MAX_NAMES_SHOWN])
        raise RunError(
            f"{len(problems):,} of {len(source.listing):,} images cannot be read: {listed}{more}. "
            f"{_unreadable_advice(config)}"
        )
