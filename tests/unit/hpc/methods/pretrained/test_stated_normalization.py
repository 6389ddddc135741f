"""A model's `pretrained_cfg` decides how images are normalized, unless the file or an earlier training has."""

import json
import sys
from pathlib import Path
from types import ModuleType

import cv2
import h5py
import numpy as np
import pytest
import torch
from safetensors import safe_open
from torch import nn

import structlearn
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.frozen_config import freeze_config, resolve_run_config
from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.rank import run_rank
from structlearn.hpc.run import build_components
from structlearn.hpc.run_folder import RECORD_FILE, SAMPLES_FILE
from structlearn.hpc.run_warnings import read_warnings_and_notes
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained.export_model import export_run
from structlearn.hpc.trained.trained_model import TrainedModel

IMAGES = {"name": "images", "root": "images", "size": 8, "batch_size": 4}
HALF = {"mean": (0.5, 0.5, 0.5), "std": (0.5, 0.5, 0.5)}
IMAGENET = {"mean": (0.485, 0.456, 0.406), "std": (0.229, 0.224, 0.225)}
IMAGENET_WHITE = (1 - 0.406) / 0.225


class Net(nn.Module):
    pretrained_cfg = HALF
    brightest = 0.0

    def __init__(self, outputs=2, input_shape=(3, 8, 8)):
        super().__init__()
        self.head = nn.Linear(input_shape[0], outputs)

    def forward(self, images):
        if isinstance(images, torch.Tensor):
            Net.brightest = max(Net.brightest, images.max().item())
        return self.head(images.mean((2, 3)))


class Wrapper(nn.Module):
    def __init__(self):
        super().__init__()
        self.backbone = Net()

    def forward(self, images):
        return self.backbone(images)


@pytest.fixture(autouse=True)
def _with_images(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    module = ModuleType("nets")
    module.Net, module.Wrapper, module.stacked = Net, Wrapper, lambda: nn.Sequential(Net(), nn.Linear(2, 2))
    module.arrays = lambda: (np.ones((20, 3, 8, 8), np.float32) * 7, np.arange(20) % 2)
    monkeypatch.setitem(sys.modules, "nets", module)
    for number in range(20):
        Path("images", str(number % 2)).mkdir(parents=True, exist_ok=True)
        pixels = np.full((8 + number, 8, 3), 255 if number % 2 else number, np.uint8)
        cv2.imwrite(f"images/{number % 2}/{number}.png", pixels)
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)


def values(run_dir="run", data=IMAGES, model=None, **keys):
    model = {"name": "nets:Net"} | (model or {})
    return {"run_dir": run_dir, "epochs": 1, "data": data, "model": model, "optimizer": {"name": "sgd"}} | keys


def build(**keys):
    config = resolve_run_config(values(**keys))
    freeze_config(config)
    return build_components(config, SingleProcess(), StopRequest(), lambda _: None)


def brightest_in(action):
    """Return the largest value that reaches the model. The checks before a training pass it random inputs."""
    Net.brightest = 0.0
    action()
    return Net.brightest


def white_in_batches(**keys):
    return max(inputs.max().item() for inputs, _ in build(**keys).loader.epoch_batches(0))


def train(**keys):
    assert run_rank(resolve_run_config(values(**keys)), StopRequest(), progress="none") == 0


def notes_on_normalize(run_dir="run"):
    return [note for note in read_warnings_and_notes(Path(run_dir))[1] if "data.normalize" in note]


def test_all_that_use_a_run_keep_the_numbers_that_its_model_stated_at_the_start(monkeypatch):
    train()
    monkeypatch.setattr(Net, "pretrained_cfg", {"mean": 0.0, "std": 0.1})
    assert white_in_batches(epochs=2) == 1
    assert len(notes_on_normalize()) == 1
    train(epochs=2)
    assert brightest_in(lambda: structlearn.evaluate("run")) == 1
    assert brightest_in(lambda: structlearn.predict("run", "images/1")) == 1
    assert TrainedModel(Path("run")).original_data("").std.flatten().tolist() == [127.5] * 3
    export_run(Path("run"), "safetensors", Path("model.safetensors"))
    with safe_open("model.safetensors", "pt") as file:
        assert np.ravel(json.loads(file.metadata()["structlearn"])["data"]["mean"]).tolist() == [127.5] * 3
    with h5py.File(Path("run", RECORD_FILE)) as record:
        used = json.loads(record.attrs["used_values"])["data.normalize"]
    assert used == {"value": {"mean": [0.5] * 3, "std": [0.5] * 3}}
    assert white_in_batches(run_dir="next", model={"weights": "run"}) == 1
    given = white_in_batches(run_dir="given", model={"weights": "run"}, data=IMAGES | {"normalize": "imagenet"})
    assert given == pytest.approx(IMAGENET_WHITE)
    Path("run", SAMPLES_FILE).write_bytes(b"damaged")
    monkeypatch.setattr(Net, "pretrained_cfg", HALF)
    assert white_in_batches(epochs=3) == 1


def test_a_run_of_an_earlier_release_and_those_from_its_weights_keep_imagenets_numbers():
    train(defaults_version=14)
    assert white_in_batches(epochs=2) == pytest.approx(IMAGENET_WHITE)
    assert white_in_batches(run_dir="next", model={"weights": "run"}) == pytest.approx(IMAGENET_WHITE)


@pytest.mark.parametrize(
    ("given", "white"), [("imagenet", IMAGENET_WHITE), ({"mean": 0, "std": 0.25}, 4), ([0, 0.5], 2)]
)
def test_the_file_overrides_the_model(given, white):
    data = IMAGES | {"normalize": given}
    assert white_in_batches(data=data) == pytest.approx(white)
    assert not notes_on_normalize()
    assert compute_run_id(resolve_run_config(values(data=data))) != compute_run_id(resolve_run_config(values()))


@pytest.mark.parametrize(
    ("name", "stated", "white", "notes"),
    [
        ("Net", None, IMAGENET_WHITE, 0),
        ("Net", {"mean": np.array([0, 0, 0.5]), "std": torch.tensor([1, 1, 0.25])}, 2, 1),
        ("Net", {"mean": 0.5, "std": 0}, IMAGENET_WHITE, 1),
        ("stacked", HALF, 1, 1),
        ("Wrapper", HALF, IMAGENET_WHITE, 1),
        ("Wrapper", IMAGENET, IMAGENET_WHITE, 0),
    ],
)
def test_only_what_is_certain_is_taken_and_a_doubt_is_said(monkeypatch, name, stated, white, notes):
    monkeypatch.setattr(Net, "pretrained_cfg", stated)
    assert white_in_batches(model={"name": f"nets:{name}"}) == pytest.approx(white)
    assert len(notes_on_normalize()) == notes


def test_gray_images_take_numbers_that_all_channels_share(monkeypatch):
    assert white_in_batches(data={"name": "digits", "augment": {"crop": 6}}) == 1
    monkeypatch.setattr(Net, "pretrained_cfg", IMAGENET)
    measured = white_in_batches(run_dir="measured", data={"name": "digits", "normalize": "channel"})
    assert white_in_batches(run_dir="other", data={"name": "digits"}) == measured
    assert len(notes_on_normalize("other")) == 1


def test_the_users_own_samples_are_left_alone():
    assert white_in_batches(data={"name": "nets:arrays", "batch_size": 4}) == 7


def test_a_model_that_is_given_as_an_object_states_its_numbers_too():
    structlearn.train(model=Net(), data=IMAGES, run_dir="run", epochs=1, optimizer={"name": "sgd"})
    assert np.ravel(TrainedModel(Path("run")).about["std"]).tolist() == [127.5] * 3


@pytest.mark.parametrize("version", [14, 15])
def test_cutmix_clips_its_boxes_under_every_set_of_defaults(version):
    loader = build(data=IMAGES | {"size": 32, "augment": {"cutmix": 1e6}}, defaults_version=version).loader
    shares = torch.cat([targets for epoch in range(3) for _, targets in loader.epoch_batches(epoch)])
    pasted = shares.min(1).values
    assert ((pasted > 0) & (pasted < 0.4)).any()  # a whole box covers half of the image
