"""Random resized crops for training, and center crops for evaluation.

The caller passes the uniform random numbers, so an image gets the same crop on whichever rank or thread reads it.
"""

import math
from collections.abc import Sequence
from typing import Final

from structlearn.hpc.images.decode import Box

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
