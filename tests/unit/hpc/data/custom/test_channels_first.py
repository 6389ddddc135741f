"""Images reach an image model with their channels first, however they are stored. Other models get them unchanged."""

from typing import Any

import h5py
import numpy as np
import pytest
import torch
from devices import DEVICE
from torch.utils.data import IterableDataset

from structlearn.hpc.config.data_files.channel_axis import moves_channels
from structlearn.hpc.config.data_files.dataset_metadata import read_dataset_metadata
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.config.sections.data import CustomData, Tabular
from structlearn.hpc.data import DataSet, build_loader, load_dataset
from structlearn.hpc.data.channels_first import MOVED_KEY, choose_channels
from structlearn.hpc.data.reading import lazy_rows
from structlearn.hpc.runtime.errors import ConfigError

LAST = np.random.default_rng(0).integers(256, size=(20, 6, 5, 3), dtype=np.uint8)
FIRST, CLASSES = LAST.transpose(0, 3, 1, 2), np.arange(20) % 2


class Stream(IterableDataset[Any]):
    def __init__(self, samples: list[Any]) -> None:
        self.samples = samples

    def __iter__(self) -> Any:
        return iter(self.samples)


def pairs(images: Any) -> list[Any]:
    return list(zip(images, CLASSES.tolist(), strict=True))


FORMS = {
    "arrays": lambda images: (images, CLASSES),
    "pairs": pairs,
    "columns": lambda images: {"image": images / np.float32(255), "label": CLASSES},
    "dicts": lambda images: [{"image": image / 255, "label": label} for image, label in pairs(images)],
    "stream": lambda images: {"train": Stream(pairs(images)[:16]), "test": Stream(pairs(images)[16:])},
}


def scored_batches(dataset: DataSet) -> list[Any]:
    loader = build_loader(dataset, CustomData(name="mine:load", batch_size=4), DEVICE, seed=0, rank=0, world_size=1)
    return list(loader.evaluation_batches("test", whole=True))


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(("stored", "right"), [(LAST, FIRST), (LAST[..., 0], FIRST[:, :1])], ids=["color", "gray"])
def test_moved_images_equal_those_that_are_stored_with_the_channels_first(load_custom, form, stored, right):
    keys = {"move_channels": "auto", "normalize": "channel", "validation": 0.0, "batch_size": 4}
    moved, first = (load_custom(FORMS[form](images), **keys) for images in (stored, right))
    assert moved.input_shape == right.shape[1:]
    assert (MOVED_KEY in moved.metadata(), len(moved.notes)) == (True, len(first.notes) + 1)
    assert MOVED_KEY not in first.metadata()
    torch.testing.assert_close(scored_batches(moved), scored_batches(first))


def test_images_in_a_file_stay_there(load_custom, tmp_path, monkeypatch):
    monkeypatch.setattr(lazy_rows, "MAX_HELD_BYTES", 0)
    with h5py.File(tmp_path / "images.h5", "w") as file:
        dataset = load_custom((file.create_dataset("x", data=LAST), CLASSES), move_channels="auto")
        assert dataset.train.is_lazy
        assert dataset.fingerprint() == load_custom((FIRST, CLASSES)).fingerprint()


def test_masks_are_recognized_beside_moved_images(load_custom):
    assert load_custom((LAST, LAST[..., 0] % 3), move_channels=True).task == "segmentation"


@pytest.mark.parametrize(("stored", "right"), [(LAST, FIRST), (LAST[..., 0], FIRST[:, :1])], ids=["color", "gray"])
def test_images_of_an_npz_file_are_moved(tmp_path, stored, right):
    found = []
    for name, images in {"stored.npz": stored, "right.npz": right}.items():
        np.savez(tmp_path / name, x=images, y=CLASSES)
        config = Tabular(root=str(tmp_path / name), move_channels="auto")
        assert read_dataset_metadata(config, {"all": tmp_path / name}).image == (6, 5)
        found.append(load_dataset(config, 0))
    assert found[0].fingerprint() == found[1].fingerprint()
    assert [MOVED_KEY in dataset.metadata() for dataset in found] == [True, False]


@pytest.mark.parametrize(("setting", "notes"), [(None, 1), (False, 0)])
def test_other_models_get_the_samples_as_they_are(load_custom, setting, notes):
    dataset = load_custom((LAST, CLASSES), move_channels=setting)
    assert (dataset.input_shape, len(dataset.notes)) == ((6, 5, 3), notes)


@pytest.mark.parametrize(
    ("shape", "moves", "is_said"),
    [
        ((28, 28, 1), True, True),
        ((48, 64, 4), True, True),
        ((64, 64, 13), True, True),
        ((3, 32, 32), False, False),
        ((13, 64, 64), False, False),
        ((64, 4, 4), False, False),
        ((3, 32, 3), False, True),
        ((48, 64, 13), False, True),
        ((7,), False, False),
    ],
    ids=str,
)
def test_only_evident_shapes_are_moved_and_doubt_is_said(shape, moves, is_said):
    choice = choose_channels(shape, "auto", None)
    assert (choice.moves, bool(choice.notes)) == (moves, is_said)


def test_another_value_is_refused_with_the_allowed_ones():
    with pytest.raises(ConfigError, match=r"data\.move_channels.*auto"):
        resolve_config({"data": {"name": "mine:load", "move_channels": "last"}})


def test_a_declaration_overrules_the_shape(load_custom):
    assert moves_channels((3, 32, 3), setting=True)
    with pytest.raises(ConfigError, match=r"data\.move_channels"):
        load_custom((LAST[:, 0, 0], CLASSES), move_channels=True)


@pytest.mark.parametrize(
    ("model", "version", "setting"),
    [
        ("cnn", None, "auto"),
        ("vit", None, "auto"),
        ("timm:create_model", None, None),
        ("timm:create_model", 15, "auto"),
        ("mlp", None, None),
        ("mine:net", None, None),
        ("cnn", 11, None),
    ],
)
def test_only_new_runs_of_known_image_models_move_by_default(model, version, setting):
    values = {"data": {"name": "mine:load"}, "model": {"name": model}}
    assert resolve_config(values, version).data.move_channels == setting
    values["data"]["move_channels"] = False
    assert resolve_config(values, version).data.move_channels is False
