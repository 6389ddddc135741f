"""Colours of images: random changes, and normalised values."""

import cv2
import numpy as np
import numpy.typing as npt

from structlearn.hpc.images.decode import Values

DRAWS = 3
"""Uniform numbers for each image that is jittered."""
_GREY = np.array([0.299, 0.587, 0.114])


def jitter(pixels: Values, most: float, draws: list[float]) -> None:
    """Change brightness, then contrast, then saturation, in place, each by a factor from ``1 - most`` to ``1 + most``.

    The three are one linear map of the colours: contrast moves them from their mean grey, saturation from their own.
    """
    bright, contrast, saturation = (1 + most * (2 * draw - 1) for draw in draws)
    mean = float(_GREY @ cv2.mean(pixels)[:3])
    own = np.full((3, 1), (1 - saturation) * contrast * bright) * _GREY
    all_alike = np.full((3, 1), (1 - contrast) * bright * mean)
    matrix = np.hstack([saturation * contrast * bright * np.eye(3) + own, all_alike])
    cv2.transform(pixels, matrix, dst=pixels)


class Scale:
    """Normalisation of images by a table of all 256 values.

    This takes a tenth of the time that arithmetic takes.

    Args:
        mean: mean of each channel, (3,).
        std: standard deviation of each channel, (3,).
    """

    def __init__(self, mean: npt.NDArray[np.float32], std: npt.NDArray[np.float32]) -> None:
        self._mean, self._std = mean, std
        every = np.arange(256, dtype=np.float32)
        self._tables = [(every - middle) / width for middle, width in zip(mean, std, strict=True)]
        self._together = np.stack(self._tables, 1)[:, None]

    def __call__(self, pixels: Values, out: npt.NDArray[np.float32]) -> None:
        """Normalise an image into `out`, which is (height, width, 3) or (3, height, width)."""
        if pixels.dtype != np.uint8:
            normalized = (pixels - self._mean) / self._std
            out[...] = normalized if out.shape == pixels.shape else normalized.transpose(2, 0, 1)
            return
        if out.shape == pixels.shape:
            cv2.LUT(pixels, self._together, dst=out)
            return
        for channel, table, plane in zip(cv2.split(pixels), self._tables, out, strict=True):
            cv2.LUT(channel, table, dst=plane)
