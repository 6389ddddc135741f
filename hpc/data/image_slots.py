"""From encoded images to their slots in a batch: decode, crop, augment and normalize, in a thread or in a worker."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict
from functools import cache, partial
from typing import Any, Final

import cv2
import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from structlearn.hpc.config.sections.data_images import ImageAugment, ImageFolders
from structlearn.hpc.data.image_transform import ImageTransform, TrialChecksums
from structlearn.hpc.data.loading.mixup_cutmix import MIXING_DRAWS
from structlearn.hpc.data.workers.pool import WorkerJob
from structlearn.hpc.images.bit_depth import PixelRanges
from structlearn.hpc.images.decode import ImageError, Values, decode_box, to_bytes
from structlearn.hpc.images.transforms import (
    CROP_DRAWS,
    JITTER_DRAWS,
    TRIVIAL_DRAWS,
    LookupNormalizer,
    center_box,
    color_jitter,
    random_box,
    trivial_augment,
)
from structlearn.hpc.runtime.errors import RunError

Draws = npt.NDArray[np.float64]
# Where each augmentation's uniform numbers start in an image's row of them.
_FLIP: Final = CROP_DRAWS
_TRIVIAL: Final = _FLIP + 1
_JITTER: Final = _TRIVIAL + TRIVIAL_DRAWS
_MIX: Final = _JITTER + JITTER_DRAWS
_TRANSFORM: Final = _MIX + MIXING_DRAWS
DRAWS_PER_IMAGE: Final = _TRANSFORM + 1
MIXING_COLUMNS: Final = slice(_MIX, _TRANSFORM)


class SlotFiller:
    """Fills slots of a batch. Several threads may use it at once.

    Args:
        config: the ``data`` section.
        ranges: black and white of images of more than 8 bits. If there are any, all images are read as float32.
        advice: what to do about an image that cannot be decoded.
        scale: normalizes the images; None: the slots take the pixels as they are.
        transform: the user's transform.
    """

    def __init__(
        self,
        config: ImageFolders,
        ranges: PixelRanges,
        advice: str,
        scale: LookupNormalizer | None = None,
        transform: ImageTransform | None = None,
    ) -> None:
        self._config, self._ranges, self._advice = config, ranges, advice
        self._scale, self._transform = scale, transform

    def fill(
        self, slots: npt.NDArray[Any], contents: Iterable[bytes], draws: Draws | None, describe: Callable[[int], str]
    ) -> None:
        """Decode images into slots, and augment them by the uniform numbers `draws`. `describe` names a slot's file."""
        size = slots.shape[-2]
        pixels = np.empty((size, size, 3), np.float32 if self._ranges else np.uint8)
        for number, content in enumerate(contents):
            if self._scale is None:
                pixels = slots[number]
            self._load_image(
                pixels, content, [] if draws is None else draws[number].tolist(), partial(describe, number)
            )
            if self._scale is not None:
                self._scale(pixels, slots[number])

    def _load_image(self, pixels: Values, content: bytes, row: list[float], describe: Callable[[], str]) -> None:
        """Decode, crop and augment one image."""
        augment = self._config.augment
        if row and augment.crop < 1:
            choose = partial(random_box, smallest=augment.crop, draws=row)
        else:
            choose = partial(center_box, fraction=self._config.centre)
        try:
            decode_box(content, choose, pixels, self._ranges)
        except ImageError as error:
            raise RunError(f"{describe()} {error}. {self._advice}") from None
        if not row:
            return
        if augment.flip and row[_FLIP] < 0.5:
            cv2.flip(pixels, 1, dst=pixels)
        if augment.trivial:
            rounded = to_bytes(pixels)  # its operations are defined on 8 bits
            trivial_augment(rounded, *row[_TRIVIAL:_JITTER])
            pixels[...] = rounded
        if augment.jitter > 0:
            color_jitter(pixels, augment.jitter, row[_JITTER:_MIX])
        if self._transform is not None:
            self._transform(pixels, int(row[_TRANSFORM] * 2**53), describe)


def filling_job(config: ImageFolders, ranges: PixelRanges, advice: str, mean_std: Sequence[Any] | None) -> WorkerJob:
    """Return the job that makes training images. The rank reads the files, so a worker need not list them.

    Its arguments are the shape of the slots, the encoded images, their draws, their names, and the checksums of the
    rank's transform. It returns the slots.
    """
    keys = {name: getattr(config, name) for name in ("root", "centre")}
    setup = {"keys": keys, "augment": asdict(config.augment), "ranges": ranges, "advice": advice, "mean_std": mean_std}
    return WorkerJob(_set_up, setup | {"rank_threads": torch.get_num_threads()})


def _set_up(
    report_progress: Callable[[], None],
    *,
    keys: Mapping[str, Any],
    augment: Mapping[str, Any],
    ranges: PixelRanges,
    advice: str,
    mean_std: Sequence[Any] | None,
    rank_threads: int,
) -> Callable[..., Tensor]:
    torch.set_num_threads(1)
    config = ImageFolders(augment=ImageAugment(**augment), **keys)
    scale = None if mean_std is None else LookupNormalizer(*mean_std)

    @cache
    def load(name: str, size: int) -> ImageTransform:
        return ImageTransform(name, size, None)

    @cache
    def filler(size: int, checksums: TrialChecksums) -> SlotFiller:
        if config.augment.transform is None:
            return SlotFiller(config, ranges, advice, scale)
        transform = load(config.augment.transform, size)
        torch.set_num_threads(rank_threads)  # sums must be rounded as in the rank
        transform.compare(size, checksums)
        torch.set_num_threads(1)
        return SlotFiller(config, ranges, advice, scale, transform)

    def with_progress(contents: list[bytes]) -> Iterable[bytes]:
        for content in contents:
            report_progress()
            yield content

    def fill(
        shape: tuple[int, ...], contents: list[bytes], draws: Draws, names: list[str], checksums: TrialChecksums
    ) -> Tensor:
        slots = np.empty(shape, np.uint8 if scale is None else np.float32)
        filler(shape[-2], checksums).fill(slots, with_progress(contents), draws, names.__getitem__)
        return torch.from_numpy(slots)

    return fill
