"""Crops lie in the image, have the sizes that are asked for, and follow from the numbers that are given."""

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from structlearn.hpc.images.transforms import CROP_DRAWS, center_box, random_box

SIDES = st.integers(1, 3000)


@given(SIDES, SIDES, st.floats(0.01, 1), st.lists(st.floats(0, 0.999999), min_size=CROP_DRAWS, max_size=CROP_DRAWS))
def test_a_random_crop_lies_in_the_image(height, width, smallest, draws):
    top, left, rows, columns = random_box(height, width, smallest, draws)
    assert rows > 0
    assert columns > 0
    assert 0 <= top <= height - rows
    assert 0 <= left <= width - columns


def test_random_crops_have_the_areas_and_ratios_of_the_publication():
    draws = np.random.default_rng(0).random((20000, CROP_DRAWS)).tolist()
    boxes = np.array([random_box(1000, 1000, 0.08, row) for row in draws])
    area, ratio = boxes[:, 2] * boxes[:, 3] / 1e6, boxes[:, 3] / boxes[:, 2]
    assert 0.079 < area.min() < 0.085
    assert area.max() <= 1
    assert 0.745 < ratio.min() < 0.76
    assert 1.32 < ratio.max() < 1.34
    # Uniform between 0.08 and 0.75, where every ratio fits into the square: the first attempt decides.
    low = area[area < 0.75]
    assert abs(np.mean(low) - (0.08 + 0.75) / 2) < 0.01
    assert abs(np.mean(np.log(ratio[area < 0.75]))) < 0.01
    centre = (boxes[:, 0] + boxes[:, 2] / 2).mean()
    assert abs(centre - 500) < 5


def test_an_image_that_is_far_too_long_is_cut_in_the_middle():
    assert random_box(100, 10000, 1.0, [0.5] * CROP_DRAWS) == (0, (10000 - 133) // 2, 100, 133)
    assert random_box(10000, 100, 1.0, [0.5] * CROP_DRAWS) == ((10000 - 133) // 2, 0, 133, 100)


def test_the_crop_in_the_middle():
    assert center_box(256, 300, 0.875) == (16, 38, 224, 224)
    assert center_box(1, 1, 0.1) == (0, 0, 1, 1)
