"""BatchNorms of an average are measured on images as evaluation reads them."""

import cv2
import numpy as np
import pytest
import torch
from torch import nn

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.engine import Engine
from structlearn.hpc.reporting.progress_display import SilentDisplay
from structlearn.hpc.run import build_components
from structlearn.hpc.runtime.stop_signals import StopRequest

GROW = {"grow": {"size": 4, "epochs": 1}}


@pytest.fixture(autouse=True)
def _torch_as_before():
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)


def network(input_shape, outputs):
    """Its first layer measures the images themselves."""
    return nn.Sequential(nn.BatchNorm2d(3), nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(3, outputs))


@pytest.mark.parametrize(
    ("average", "data"),
    [("swa", GROW), ("ema", GROW), ("swa", {"augment": {"mixup": 1.0, "erase": 0.9}}), ("swa", {"train_crop_size": 4})],
)
def test_the_statistics_are_those_of_whole_unmixed_images(tmp_path, monkeypatch, average, data):
    pixels = np.random.default_rng(0).integers(0, 256, (20, 16, 16, 3), dtype=np.uint8)
    for number, image in enumerate(pixels):
        (folder := tmp_path / "images" / str(number % 2)).mkdir(parents=True, exist_ok=True)
        cv2.imwrite(str(folder / f"{number}.png"), image)
    monkeypatch.syspath_prepend(__file__.rpartition("/")[0])
    images = {
        "name": "images",
        "root": str(folder.parent),
        "size": 16,
        "centre": 1,
        "normalize": "none",
        "batch_size": 4,
    }
    model = {"name": "test_weight_averaging_images:network"}
    config = validate_config(
        {
            "run_dir": str(tmp_path / "run"),
            "epochs": 2,
            "answer": "last",
            "data": images | data,
            "model": model,
            average: {},
        }
    )
    freeze_config(config)
    engine = Engine(build_components(config, SingleProcess(), StopRequest(), print))
    assert engine.run(SilentDisplay()) == "done"
    torch.testing.assert_close(
        engine.state.selected_weights["0.running_var"], torch.full((3,), pixels.var()), rtol=0.05, atol=0
    )
