"""TrivialAugment (Müller and Hutter 2021): one random operation with a random strength, for each image."""

import math
from collections.abc import Callable
from typing import Any, Final

import cv2
import numpy as np

from structlearn.hpc.images.decode import Pixels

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
    low, high = pixels.min((0, 1)).astype(np.float32), pixels.max((0, 1)).astype(np.float32)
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
