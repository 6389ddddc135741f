"""Transforms of single images: crops, color jitter, normalization, TrivialAugment.

Random resized crops are for training, and center crops for evaluation. The caller passes the uniform random numbers,
so an image is transformed alike on whichever rank or thread reads it.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any, Final

import cv2
import numpy as np
import numpy.typing as npt

from structlearn.hpc.images.decode import Box, Pixels, Values

CROP_DRAWS: Final = 40
"""Uniform numbers per crop: four for each of ten attempts."""
_RATIOS = (math.log(3 / 4), math.log(4 / 3))


def random_box(height: int, width: int, smallest: float, draws: Sequence[float]) -> Box:
    """Return a box of random area and an aspect ratio between 3:4 and 4:3, as in Szegedy 2015.

    If ten attempts do not fit into the image, return the largest centered box with such a ratio.

    Args:
        height: height of the image.
        width: width of the image.
        smallest: minimum area, as a fraction of the image's.
        draws: CROP_DRAWS uniform numbers in [0, 1).
    """
    for first in range(0, CROP_DRAWS, 4):
        area, ratio, down, across = draws[first : first + 4]
        pixels = height * width * (smallest + (1 - smallest) * area)
        wide = math.exp(_RATIOS[0] + (_RATIOS[1] - _RATIOS[0]) * ratio)
        rows, columns = round(math.sqrt(pixels / wide)), round(math.sqrt(pixels * wide))
        if 0 < rows <= height and 0 < columns <= width:
            return Box(int(down * (height - rows + 1)), int(across * (width - columns + 1)), rows, columns)
    rows, columns = min(height, round(width * 4 / 3)), min(width, round(height * 4 / 3))
    return Box((height - rows) // 2, (width - columns) // 2, rows, columns)


def center_box(height: int, width: int, fraction: float) -> Box:
    """Return the centered square whose side is this fraction of the image's shorter side."""
    side = max(1, round(min(height, width) * fraction))
    return Box((height - side) // 2, (width - side) // 2, side, side)


# --- color ------------------------------------------------------------------------------------------------------------

JITTER_DRAWS = 3
"""Uniform numbers that color jitter needs per image."""
_GRAY_WEIGHTS = np.array([0.299, 0.587, 0.114])


def color_jitter(pixels: Values, strength: float, draws: list[float]) -> None:
    """Scale brightness, then contrast, then saturation in place, each by a factor within ``1 ± strength``.

    Together they are one affine map of the colors: contrast scales the distance from the image's mean gray, saturation
    the distance from each pixel's own gray.
    """
    bright, contrast, saturation = (1 + strength * (2 * draw - 1) for draw in draws)
    mean = float(_GRAY_WEIGHTS @ cv2.mean(pixels)[:3])
    gray = np.full((3, 1), (1 - saturation) * contrast * bright) * _GRAY_WEIGHTS
    all_alike = np.full((3, 1), (1 - contrast) * bright * mean)
    matrix = np.hstack([saturation * contrast * bright * np.eye(3) + gray, all_alike])
    cv2.transform(pixels, matrix, dst=pixels)


class LookupNormalizer:
    """Normalize images through a lookup table of all 256 values, which is ten times as fast as arithmetic.

    Args:
        mean: mean of each channel, (3,).
        std: standard deviation of each channel, (3,).
    """

    def __init__(self, mean: npt.NDArray[np.float32], std: npt.NDArray[np.float32]) -> None:
        self._mean, self._std = mean, std
        every = np.arange(256, dtype=np.float32)
        self._tables = [(every - middle) / width for middle, width in zip(mean, std, strict=True)]
        self._interleaved_table = np.stack(self._tables, 1)[:, None]

    def __call__(self, pixels: Values, out: npt.NDArray[np.float32]) -> None:
        """Normalize an image into `out`, which is (height, width, 3) or (3, height, width)."""
        if pixels.dtype != np.uint8:
            normalized = (pixels - self._mean) / self._std
            out[...] = normalized if out.shape == pixels.shape else normalized.transpose(2, 0, 1)
            return
        if out.shape == pixels.shape:
            cv2.LUT(pixels, self._interleaved_table, dst=out)
            return
        for channel, table, plane in zip(cv2.split(pixels), self._tables, out, strict=True):
            cv2.LUT(channel, table, dst=plane)


# --- TrivialAugment (Müller and Hutter 2021): one random operation with a random strength -----------------------------

TRIVIAL_DRAWS: Final = 3
"""Uniform numbers for each image."""

Operation = Callable[[Pixels, float], Any]
"""Returns an image transformed with a strength from -1 to 1."""


def trivial_augment(pixels: Pixels, which: float, strength: float, sign: float) -> None:
    """Augment an image in place, using the paper's "wide" augmentation space.

    Args:
        pixels: the image.
        which: a uniform number in [0, 1), which chooses the operation.
        strength: another, which chooses one of 31 strengths.
        sign: another, which chooses the direction of signed operations.
    """
    change = OPERATIONS[int(which * len(OPERATIONS))]
    pixels[...] = change(pixels, math.copysign(int(strength * 31) / 30, sign - 0.5))


def _affine_operation(matrix: Callable[[float], list[list[float]]], most: float) -> Operation:
    """Return an affine transform around the image's center. Pixels from outside the image are black."""

    def change(pixels: Pixels, amount: float) -> Any:
        height, width = pixels.shape[:2]
        turn = np.array(matrix(amount * most))
        middle = np.array([(width - 1) / 2, (height - 1) / 2])
        turn[:, 2] += middle - turn[:, :2] @ middle
        return cv2.warpAffine(pixels, turn, (width, height), flags=cv2.INTER_NEAREST)

    return change


def _rotation_matrix(degrees: float) -> list[list[float]]:
    cos, sin = math.cos(math.radians(degrees)), math.sin(math.radians(degrees))
    return [[cos, sin, 0.0], [-sin, cos, 0.0]]


def _lookup_operation(values: Callable[[Any, float], Any]) -> Operation:
    """Return an operation that maps the 256 values through a lookup table."""
    every = np.arange(256, dtype=np.float32)
    return lambda pixels, amount: cv2.LUT(pixels, np.clip(values(every, amount), 0, 255).astype(np.uint8))


def _blend_operation(other: Callable[[Pixels], Any]) -> Operation:
    """Return an operation that interpolates an image towards another, or extrapolates away from it."""
    return lambda pixels, amount: cv2.addWeighted(pixels, 1 + 0.99 * amount, other(pixels), -0.99 * amount, 0)


def _to_gray(pixels: Pixels) -> Any:
    return cv2.cvtColor(cv2.cvtColor(pixels, cv2.COLOR_RGB2GRAY), cv2.COLOR_GRAY2RGB)


def _mean_gray(pixels: Pixels) -> Any:
    red, green, blue, _ = cv2.mean(pixels)
    return np.full_like(pixels, round(0.299 * red + 0.587 * green + 0.114 * blue))


def _smooth_image(pixels: Pixels) -> Any:
    smooth = pixels.copy()  # the border stays
    kernel = np.array([[1, 1, 1], [1, 5, 1], [1, 1, 1]]) / 13
    smooth[1:-1, 1:-1] = cv2.filter2D(pixels, -1, kernel)[1:-1, 1:-1]
    return smooth


def _solarize(values: Any, amount: float) -> Any:
    return np.where(values >= 255 * (1 - abs(amount)), 255 - values, values)


def _auto_contrast(pixels: Pixels) -> Any:
    """Stretch each channel to all 256 values."""
    # Channel by channel, because numpy reduces interleaved channels one pixel at a time.
    low, high = np.array([(channel.min(), channel.max()) for channel in cv2.split(pixels)], np.float32).T
    flat = high <= low
    table = (np.arange(256)[:, None] - np.where(flat, 0, low)) * np.where(flat, 1, 255 / np.maximum(high - low, 1))
    return cv2.LUT(pixels, np.clip(table, 0, 255).astype(np.uint8)[None])


def _equalize_histogram(pixels: Pixels) -> Any:
    """Equalize the histogram of each channel."""
    return cv2.merge([cv2.equalizeHist(channel) for channel in cv2.split(pixels)])


OPERATIONS: Final[tuple[Operation, ...]] = (
    lambda pixels, _: pixels,
    _affine_operation(lambda shear: [[1.0, shear, 0.0], [0.0, 1.0, 0.0]], 0.99),
    _affine_operation(lambda shear: [[1.0, 0.0, 0.0], [shear, 1.0, 0.0]], 0.99),
    _affine_operation(lambda pixels: [[1.0, 0.0, pixels], [0.0, 1.0, 0.0]], 32.0),
    _affine_operation(lambda pixels: [[1.0, 0.0, 0.0], [0.0, 1.0, pixels]], 32.0),
    _affine_operation(_rotation_matrix, 135.0),
    _lookup_operation(lambda values, amount: values * (1 + 0.99 * amount)),  # brightness
    _blend_operation(_to_gray),  # saturation
    _blend_operation(_mean_gray),  # contrast
    _blend_operation(_smooth_image),  # sharpness
    lambda pixels, amount: pixels & np.uint8(0xFF << round(6 * abs(amount)) & 0xFF),  # fewer values: 2 bits at least
    _lookup_operation(_solarize),
    lambda pixels, _: _auto_contrast(pixels),
    lambda pixels, _: _equalize_histogram(pixels),
)
