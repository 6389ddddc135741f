"""Colours change as Pillow changes them, and are normalised as by arithmetic."""

import numpy as np
import pytest
from PIL import Image, ImageEnhance

from structlearn.hpc.images.transforms import LookupNormalizer, color_jitter

PIXELS = np.random.default_rng(4).integers(90, 150, (12, 10, 3), dtype=np.uint8)


@pytest.mark.parametrize("draws", [(0.5, 0.5, 0.5), (0.9, 0.5, 0.5), (0.5, 0.1, 0.5), (0.5, 0.5, 0.9), (0.2, 0.8, 0.1)])
def test_jitter_is_brightness_then_contrast_then_saturation(draws):
    ours, theirs = PIXELS.copy(), Image.fromarray(PIXELS)
    color_jitter(ours, 0.4, draws)
    for kind, draw in zip((ImageEnhance.Brightness, ImageEnhance.Contrast, ImageEnhance.Color), draws, strict=True):
        theirs = kind(theirs).enhance(0.6 + 0.8 * draw)
    assert np.abs(ours - np.asarray(theirs, int)).max() <= 3  # theirs is rounded three times


def test_values_stay_in_their_range():
    bright = np.full((4, 4, 3), 250, np.uint8)
    color_jitter(bright, 0.9, [1.0, 0.5, 0.5])
    assert (bright == 255).all()


@pytest.mark.parametrize("planes", [False, True])
def test_a_table_gives_the_bits_of_arithmetic(planes):
    mean, std = np.float32([123.675, 116.28, 103.53]), np.float32([58.395, 57.12, 57.375])
    every = np.arange(768, dtype=np.uint32).astype(np.uint8).reshape(16, 16, 3)
    out = np.empty((3, 16, 16) if planes else (16, 16, 3), np.float32)
    LookupNormalizer(mean, std)(every, out)
    want = (every.astype(np.float32) - mean) / std
    assert (out == (want.transpose(2, 0, 1) if planes else want)).all()
