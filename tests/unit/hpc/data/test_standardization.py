"""`data.normalize` with numbers."""

import cv2
import numpy as np
import pytest
import torch
from devices import DEVICE

from structlearn.hpc import data
from structlearn.hpc.config.loading import load_config
from structlearn.hpc.config.sections.data_common import MeanStd
from structlearn.hpc.data.standardization import configured_mean_std
from structlearn.hpc.runtime.errors import ConfigError


def first_sample(normalize, *keys):
    config = load_config(None, [*keys, "--data.normalize", normalize, "--data.batch_size", "2"]).data
    feed = data.build_loader(data.load_dataset(config, 0), config, DEVICE, seed=0, rank=0, world_size=1)
    return next(iter(feed.evaluation_batches("test")))[0][0]


@pytest.mark.parametrize(
    ("normalize", "expected"),
    [
        ("{mean: 0.5, std: 0.5}", [1, -0.6, -1]),
        ("{mean: [127.5], std: 127.5}", [1, -0.6, -1]),
        ("[0.5, 0.5]", [1, -0.6, -1]),
        ("{mean: 0, std: 1}", [1, 0.2, 0]),
        ("{Mean: '(0.5, 0.1, 0.2)', STD: [0.25, 0.1, 0.1]}", [2, 1, -2]),
        ("[[0.5, 0.1, 0.2], [0.25, 0.1, 0.1]]", [2, 1, -2]),
    ],
)
def test_images_are_normalized_as_in_torchvision(tmp_path, normalize, expected):
    for name in "ab":
        (tmp_path / name).mkdir()
        for number in range(10):
            cv2.imwrite(str(tmp_path / name / f"{number}.png"), np.full((4, 4, 3), (0, 51, 255), np.uint8))
    image = first_sample(normalize, "--data.name", "images", "--data.root", str(tmp_path), "--data.size", "4")
    assert image[:, 0, 0].tolist() == pytest.approx(expected, abs=1e-6)


def test_digits_count_to_their_own_white():
    torch.testing.assert_close(first_sample("{mean: 0.5, std: 0.25}"), (first_sample("none") / 16 - 0.5) / 0.25)


def test_columns_count_in_their_own_units():
    mean, std = configured_mean_std(MeanStd(mean=(0.5, 300.0), std=(2.0,)), (2,), 1)
    assert (mean.tolist(), std.tolist()) == ([0.5, 300], [2, 2])


@pytest.mark.parametrize(
    ("normalize", "message"),
    [
        ("imagenet", "numbers for 3 channels, but the samples have 1"),
        ("{mean: 8, std: 0.25}", "all numbers for pixels from 0 to 1, or all"),
        ("{mean: 0.5, std: 0}", "data.normalize.std.0: got 0"),
        ("{mean: [0, 0], std: [1, 1, 1]}", "mean has 2 numbers and std 3"),
        ("0.5", "a section with the keys mean, std"),
    ],
)
def test_numbers_that_do_not_fit_are_refused(normalize, message):
    with pytest.raises(ConfigError, match=message):
        first_sample(normalize)
