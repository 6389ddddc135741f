"""Each operation of TrivialAugment does what Pillow's does, by which the publication defines it."""

import numpy as np
import pytest
from PIL import Image, ImageEnhance, ImageOps

from structlearn.hpc.images.transforms import OPERATIONS, trivial_augment

PIXELS = np.random.default_rng(1).integers(20, 200, (9, 11, 3), dtype=np.uint8).repeat(4, 0).repeat(4, 1)
PICTURE = Image.fromarray(PIXELS)


def enhanced(kind):
    return lambda amount: kind(PICTURE).enhance(1 + 0.99 * amount)


def turned(matrix):
    """Pillow's matrices lead from the result to the image, about the corner; ours from the image, about the middle."""

    def change(amount):
        there = np.vstack([np.array(matrix(amount), float), [0, 0, 1]])
        middle = np.array([[1, 0, 21.5], [0, 1, 17.5], [0, 0, 1]])
        back = np.linalg.inv(middle @ there @ np.linalg.inv(middle))
        half = np.array([[1, 0, 0.5], [0, 1, 0.5], [0, 0, 1]])  # Pillow counts from a pixel's corner
        return PICTURE.transform(PICTURE.size, Image.Transform.AFFINE, (half @ back @ np.linalg.inv(half))[:2].ravel())

    return change


def rotation(amount):
    angle = np.radians(135 * amount)
    return [[np.cos(angle), np.sin(angle), 0], [-np.sin(angle), np.cos(angle), 0]]


EXPECTED = (
    lambda _: PICTURE,
    turned(lambda amount: [[1, 0.99 * amount, 0], [0, 1, 0]]),
    turned(lambda amount: [[1, 0, 0], [0.99 * amount, 1, 0]]),
    turned(lambda amount: [[1, 0, 32 * amount], [0, 1, 0]]),
    turned(lambda amount: [[1, 0, 0], [0, 1, 32 * amount]]),
    turned(rotation),
    enhanced(ImageEnhance.Brightness),
    enhanced(ImageEnhance.Color),
    enhanced(ImageEnhance.Contrast),
    enhanced(ImageEnhance.Sharpness),
    lambda amount: ImageOps.posterize(PICTURE, 8 - round(6 * abs(amount))),
    lambda amount: ImageOps.solarize(PICTURE, 255 * (1 - abs(amount))),
    lambda _: ImageOps.autocontrast(PICTURE),
    lambda _: ImageOps.equalize(PICTURE),
)


@pytest.mark.parametrize("strength", [0.0, 0.3, 0.97])
@pytest.mark.parametrize("sign", [0.1, 0.9])
@pytest.mark.parametrize("which", range(len(OPERATIONS)))
def test_an_operation_does_what_pillows_does(which, strength, sign):
    ours = PIXELS.copy()
    trivial_augment(ours, (which + 0.5) / len(OPERATIONS), strength, sign)
    amount = int(strength * 31) / 30 * (1 if sign > 0.5 else -1)
    theirs = np.asarray(EXPECTED[which](amount), int)
    away = np.abs(ours - theirs)
    if which == 13:  # OpenCV's and Pillow's tables for equal frequencies differ by a few values
        assert away.mean() < 6
    elif 1 <= which <= 5:  # a pixel on the border between two may fall to either
        assert (away.max(2) > 0).mean() < 0.03
    else:
        assert away.max() <= 1


def test_there_is_an_expectation_for_each_operation():
    assert len(EXPECTED) == len(OPERATIONS)
