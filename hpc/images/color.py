"""Color jitter and normalization of single images."""

import cv2
import numpy as np
import numpy.typing as npt

from structlearn.hpc.images.decode import Values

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
