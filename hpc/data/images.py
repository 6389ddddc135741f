"""Datasets of image files. Threads read, decode, crop and augment the images when a batch needs them."""

import os
import zlib
from collections.abc import Callable, Mapping
from concurrent.futures import Executor, ThreadPoolExecutor
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Any, Final, Self

import cv2
import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.devices import cpu_cores
from structlearn.hpc.config.images import ImageFolders, ImageNet
from structlearn.hpc.config.normalization import IMAGENET
from structlearn.hpc.data import scaling
from structlearn.hpc.data.dataset import Part, Source
from structlearn.hpc.data.items import Destination, Items, Read, Reading
from structlearn.hpc.data.mixing import DRAWS as MIXED
from structlearn.hpc.data.mixing import Mixing
from structlearn.hpc.data.normalization import given_statistics
from structlearn.hpc.errors import ConfigError, RunError
from structlearn.hpc.images.colour import Scale, jitter
from structlearn.hpc.images.content import Keys, checksum, content_keys
from structlearn.hpc.images.crop import CROP, centre_box, random_box
from structlearn.hpc.images.decode import ImageError, Values, decode_box, to_bytes
from structlearn.hpc.images.depth import Ranges, describe_ranges, suits
from structlearn.hpc.images.examine import measure_ranges, plainly_damaged
from structlearn.hpc.images.files import ENDINGS, SHOWN, files_below, is_image, skipped_note
from structlearn.hpc.images.folder import Folder
from structlearn.hpc.images.listing import ImageSource, Listing, describe, open_images
from structlearn.hpc.images.packed import Packed
from structlearn.hpc.images.source import Names
from structlearn.hpc.images.splits import canonical
from structlearn.hpc.images.trivial import trivial
from structlearn.memory import Room
from structlearn.seeding import uniforms

MEASURED: Final = 1000
"""Images from which mean and standard deviation are computed; a quarter as many if they have more than 8 bits."""
LOOKED_AT: Final = 100_000
"""Folders with up to this many files are checked for damaged images before a run, which takes a few seconds."""
AT_ONCE: Final = 16
"""Images that a thread takes from a batch at once, at most."""
TASKS: Final = 4
"""Minimum number of thread tasks per batch. With prefetching, several times as many are queued."""
_FLIP, _TRIVIAL, _JITTER, _MIX = CROP, CROP + 1, CROP + 4, CROP + 7  # where the uniform numbers for each change begin


class ImageItems:
    """A subset of the images of a source, as ``LazySamples``.

    Args:
        source: the folder or packed file.
        indices: the images' indices in the source.
        config: the ``data`` section.
        seed: the master seed, which determines all augmentation.
        keys: returns the content keys of all images of the source; None: they are computed when first needed.
        ranges: black and white of images of more than 8 bits. If there are any, all images are read as float32.
    """

    def __init__(
        self,
        source: ImageSource,
        places: npt.NDArray[np.int64],
        config: ImageFolders,
        seed: int,
        keys: Callable[[], Keys] | None = None,
        ranges: Ranges | None = None,
    ) -> None:
        self.ranges = ranges or {}
        self._dtype = np.float32 if ranges else np.uint8
        self._keys = keys or cache(partial(content_keys, source))
        self.source, self.places, self.config, self._seed = source, places, config, seed
        self.strata = source.listing.labels[places].astype(np.int64)
        self._mixing = Mixing(config.augment, len(source.listing.classes))
        self._room = Room(config.prefetch + 2)  # for the batches ahead, the one in work, and the next
        self._scaled: tuple[Destination, Scale] | None = None

    def __len__(self) -> int:
        return len(self.places)

    def at(self, index: Tensor) -> Self:
        """Return the images with these indices."""
        return type(self)(self.source, self.places[index.numpy()], self.config, self._seed, self._keys, self.ranges)

    def fingerprint(self) -> str:
        """Return a string that changes with the names, the labels and the selection of images."""
        return f"{self.source.listing.fingerprint()} {zlib.crc32(self.places.astype('<i8').tobytes()):08x}"

    def sample_keys(self) -> npt.NDArray[np.uint64]:
        """Return a key for each image, (N,), which depends on its file's content alone."""
        return self._keys()[self.places]

    def some(self, most: int) -> Tensor:
        """Read up to `most` evenly spaced images without augmentation: (n, 3, size, size), from 0 to 255."""
        places = self.places[np.linspace(0, len(self) - 1, min(most, len(self))).astype(np.int64)]
        pixels = np.empty((len(places), self.config.size, self.config.size, 3), self._dtype)
        spans = [slice(start, start + AT_ONCE) for start in range(0, len(places), AT_ONCE)]
        with ThreadPoolExecutor(cpu_cores()) as threads:
            list(threads.map(lambda span: self._fill(pixels[span], places[span], None, None), spans))
        return torch.from_numpy(pixels).permute(0, 3, 1, 2)

    def begin(self, index: npt.NDArray[np.int64], epoch: int | None, threads: Executor, to: Destination) -> Reading:
        """Start reading a batch. In training, the epoch determines the augmentation and the image size.

        The threads also normalize the images, except 8-bit images for a GPU, which are cheaper to transfer as bytes.
        """
        places, changes = self.places[index], None
        draws: npt.NDArray[np.float64] | None = None
        size = self.config.size if epoch is None else size_in(self.config, epoch)
        if epoch is not None:
            draws = uniforms(self._seed, "augment", epoch, places, _MIX + MIXED)
            changes = self._mixing.draw(draws[:, _MIX:], size)
        here = to.device.type == "cpu" or bool(self.ranges)
        planes = here and not to.channels_last
        shape = (len(places), 3, size, size) if planes else (len(places), size, size, 3)
        pinned = to.device.type == "cuda"
        images = torch.empty(shape, dtype=torch.float32 if here else torch.uint8, pin_memory=pinned)
        if not pinned:
            images = self._room.take(images)
        scale, count = self._scale(to) if here else None, min(AT_ONCE, -(-len(places) // TASKS))
        slots = images.numpy()
        tasks = [
            threads.submit(self._fill, slots[part], places[part], None if draws is None else draws[part, :_MIX], scale)
            for part in (slice(start, start + count) for start in range(0, len(places), count))
        ]
        read = Read(images if planes else images.permute(0, 3, 1, 2), torch.from_numpy(self.strata[index]), changes)
        return Reading(tasks, partial(_pinned, read) if pinned else lambda: read)

    def _scale(self, to: Destination) -> Scale:
        """Return the normalizer that the threads use. It is cached."""
        if self._scaled is None or self._scaled[0] is not to:
            self._scaled = to, Scale(to.mean.flatten().cpu().numpy(), to.std.flatten().cpu().numpy())
        return self._scaled[1]

    def _fill(
        self,
        slots: npt.NDArray[Any],
        places: npt.NDArray[np.int64],
        draws: npt.NDArray[np.float64] | None,
        scale: Scale | None,
    ) -> None:
        """Read images into their slots of a batch, and augment them by the uniform numbers `draws`, if given."""
        size = slots.shape[-2]
        pixels = np.empty((size, size, 3), self._dtype)
        for number, place in enumerate(places.tolist()):
            if scale is None:
                pixels = slots[number]
            self._one(pixels, place, [] if draws is None else draws[number].tolist())
            if scale is not None:
                scale(pixels, slots[number])

    def _one(self, pixels: Values, place: int, row: list[float]) -> None:
        """Read, crop and augment one image."""
        augment = self.config.augment
        if row and augment.crop < 1:
            choose = partial(random_box, smallest=augment.crop, draws=row)
        else:
            choose = partial(centre_box, share=self.config.centre)
        try:
            decode_box(self.source.read(place), choose, pixels, None if self.config.legacy_reader else self.ranges)
        except ImageError as error:
            raise RunError(f"{self.source.where(place)} {error}. {_advice(self.config)}") from None
        if not row:
            return
        if augment.flip and row[_FLIP] < 0.5:
            cv2.flip(pixels, 1, dst=pixels)
        if augment.trivial:
            rounded = to_bytes(pixels)  # its operations are defined on 8 bits
            trivial(rounded, *row[_TRIVIAL:_JITTER])
            pixels[...] = rounded
        if augment.jitter > 0:
            jitter(pixels, augment.jitter, row[_JITTER:_MIX])

    def finish(self, read: Read, to: Destination, *, training: bool) -> tuple[Tensor, Tensor]:
        """Return normalized images and their targets. In training, apply random erasing, Mixup and CutMix."""
        images = read.inputs
        if not images.is_floating_point():
            images = (images - to.mean).div_(to.std)
        return self._mixing.mix(images, read.targets, read.changes) if training else (images, read.targets)


def _advice(config: ImageFolders) -> str:
    return (
        f"To see all that cannot be read: structlearn data verify {config.root}; remove them, or pack the folder, "
        f"which leaves them out"
    )


def _pinned(read: Read) -> Read:
    """Move a batch's small tensors to pinned memory, where its images already are."""
    changes = None if read.changes is None else read.changes.pin_memory()
    return Read(read.inputs, read.targets.pin_memory(), changes)


def size_in(config: ImageFolders, epoch: int) -> int:
    """Return the side length of the training images in an epoch."""
    grow = config.grow
    if grow is None or epoch >= grow.epochs:
        return config.size
    return grow.size + (config.size - grow.size) * epoch // grow.epochs // 32 * 32


def statistics(images: Part | Items, config: ImageFolders) -> tuple[Tensor, Tensor]:
    """Return the per-channel mean and standard deviation, (3, 1, 1), with which images are normalized."""
    if config.normalize == "none":
        return torch.zeros(3, 1, 1), torch.ones(3, 1, 1)
    if config.normalize != "channel":
        numbers = IMAGENET if config.normalize == "imagenet" else config.normalize
        return given_statistics(numbers, (3, config.size, config.size), 255)
    assert isinstance(images, ImageItems)
    return scaling.statistics(images.some(MEASURED // 4 if images.ranges else MEASURED))


def content_checksum(*parts: Part | Items) -> str:
    """Return a checksum of the content of all images of these parts."""
    return checksum(np.concatenate([part.sample_keys() for part in parts if isinstance(part, ImageItems)]))


def read(
    config: ImageFolders,
    seed: int,
    *,
    look: bool = True,
    about: Mapping[str, Any] | None = None,
    earlier: Mapping[str, Any] | None = None,
    comm: Communicator | None = None,
    report: Callable[[str], None] = lambda _: None,
) -> Source:
    """List the images of a folder or a packed file; they are read later.

    Args:
        config: the section ``data``.
        seed: the master seed.
        look: look through a folder for files that are plainly damaged.
        about: facts about the data that a model was trained on: its ranges of values and class names are kept.
        earlier: the same for the weights that a run starts from: their ranges are kept if they suit these images.
        comm: ranks that all call this, and share the hashing of the files; None: they are hashed when that is needed.
        report: called with the progress of the hashing.

    Raises:
        ConfigError: there are no images, or they are laid out differently.
        RunError: some cannot be read.
    """
    source = open_images(Path(config.root), imagenet=isinstance(config, ImageNet), legacy=config.legacy_reader)
    if look and isinstance(source, Folder) and len(source.listing) <= LOOKED_AT:
        _look_through(source, config)
    if comm is None:
        keys = cache(partial(content_keys, source, report=report))
    else:
        keys = cache(partial(content_keys, source, rank=comm.rank, gather=comm.gather, report=report))
        keys()  # now, while all ranks are here
    ranges, scaled = _ranges(source, config, about or earlier or {}, retraining=about is None)
    items = {
        part: ImageItems(source, np.arange(places.start, places.stop), config, seed, keys, ranges)
        for part, places in source.listing.parts.items()
    }
    found = source.listing
    known = {canonical(name): name for name in (about or earlier or {}).get("labels", ())}
    classes = tuple(known.get(canonical(name), name) for name in found.classes)
    notes = (f"{config.root}: {describe(found)}", *found.notes, *scaled)
    details = {"centre": config.centre, **({"pixel_ranges": ranges} if ranges else {})}
    return Source(items["train"], items.get("valid"), items.get("test"), classes, notes=notes, details=details)


def read_unlabelled(path: Path, config: ImageFolders, about: Mapping[str, Any]) -> tuple[ImageItems, list[str]]:
    """Open one image, all images below a folder, or a packed file for prediction. Also return notes for the user.

    Args:
        path: the image, folder or packed file.
        config: the run's ``data`` section.
        about: the metadata of the run's training data.

    Raises:
        ConfigError: there are no images.
    """
    source: ImageSource
    notes, config = list[str](), replace(config, root=str(path))
    if path.is_file() and not is_image(os.fsencode(path)):
        source = Packed(path)
    else:
        if path.is_file():
            base, names = path.parent, Names.of([os.fsencode(path.name)])
        else:
            base = path.resolve().parent
            names, skipped = files_below(base, path.resolve())
            notes = skipped_note(path, skipped)
        if not names:
            raise ConfigError(
                [f"{path}: there are no images in it or below it; they end in {', '.join(ENDINGS)}", *notes]
            )
        source = Folder(base, Listing(tuple(about["labels"]), np.zeros(len(names), np.int32), {}, names))
    ranges, scaled = _ranges(source, config, about)
    return ImageItems(source, np.arange(len(source.listing)), config, 0, ranges=ranges), notes + scaled


def _ranges(
    source: ImageSource, config: ImageFolders, about: Mapping[str, Any], *, retraining: bool = False
) -> tuple[Ranges, list[str]]:
    """Return black and white for images of more than 8 bits, and a note. A trained model's ranges take precedence."""
    measured, trained = measure_ranges(source), about.get("pixel_ranges", {})
    if config.legacy_reader:
        return {}, [f"{config.root}: only the upper 8 bits of 16-bit images are used (data.legacy_reader)"] * bool(
            measured
        )
    if retraining:
        trained = {name: old for name, old in trained.items() if name in measured and suits(old, measured[name])}
    ranges = measured | trained
    used = describe_ranges({name: ranges[name] for name in measured})
    if measured.keys() <= trained.keys():
        remark = ", as in training"
    else:  # earlier versions took the upper 8 of 16 bits
        before = {"uint16": [0, 65535]} | about.get("pixel_ranges", {})
        changed = retraining and about and any(ranges[name] != before.get(name) for name in measured)
        remark = "; model.weights was not trained with this range" if changed else ""
    return ranges, [f"{config.root}: {used}{remark}"] * bool(used)


def _look_through(folder: Folder, config: ImageFolders) -> None:
    if problems := plainly_damaged(folder):
        more = f" and {len(problems) - SHOWN:,} more" if len(problems) > SHOWN else ""
        listed = "; ".join(f"{path} {reason}" for path, reason in problems[:SHOWN])
        raise RunError(
            f"{len(problems):,} of {len(folder.listing):,} images cannot be read: {listed}{more}. {_advice(config)}"
        )
