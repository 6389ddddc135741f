"""MNIST-M is Pillow's difference blend of digits and patches, from any ordinary folder of photographs."""

import re
import shutil
import struct
from collections import Counter
from itertools import product

import numpy as np
import pytest
from PIL import Image, ImageChops

from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.data import load_dataset
from structlearn.hpc.data.published import mnist_m
from structlearn.hpc.runtime.errors import ConfigError
from tests.support.with_sgd import resolve_with_sgd

DIGITS = np.random.default_rng(0).integers(256, size=(60, 28, 28), dtype=np.uint8)
DIGITS[:, 0, 0] = 0  # this pixel shows the background
PHOTOGRAPH = Image.fromarray(np.random.default_rng(1).integers(256, size=(29, 30, 3), dtype=np.uint8))


@pytest.fixture
def photos(tmp_path):
    for part in ("train", "t10k"):
        (tmp_path / f"{part}-images-idx3-ubyte").write_bytes(struct.pack(">4I", 0x803, 60, 28, 28) + DIGITS.tobytes())
        (tmp_path / f"{part}-labels-idx1-ubyte").write_bytes(struct.pack(">2I", 0x801, 60) + bytes(range(10)) * 6)
    (tmp_path / "photos" / "été").mkdir(parents=True)
    return tmp_path / "photos"


def configure(photos):
    data = {"name": "mnist-m", "root": str(photos.parent), "backgrounds": str(photos), "validation": 0}
    return resolve_with_sgd({"data": data})


def load(photos, seed=0):
    return load_dataset(configure(photos).data, seed)


def background_colors(dataset):
    return Counter(tuple(color) for part in dataset.parts().values() for color in part.inputs[:, :, 0, 0].tolist())


def test_each_image_is_the_difference_of_its_digit_and_a_patch(photos):
    PHOTOGRAPH.save(photos / "a.png")
    patches = [PHOTOGRAPH.crop((left, top, left + 28, top + 28)) for left, top in product(range(3), range(2))]
    test, used = load(photos).test, set()
    for digit, image in zip(DIGITS, test.inputs, strict=True):
        blends = [ImageChops.difference(patch, Image.fromarray(digit).convert("RGB")).tobytes() for patch in patches]
        used.add(blends.index(image.permute(1, 2, 0).numpy().tobytes()))
    assert len(used) == len(patches)
    assert test.targets.tolist() == list(range(10)) * 6


def test_the_images_depend_on_neither_the_seed_nor_the_place_of_the_folder(photos, tmp_path_factory):
    PHOTOGRAPH.save(photos / "a.png")
    PHOTOGRAPH.save(photos / "b.jpg")
    moved = shutil.copytree(photos.parent, tmp_path_factory.mktemp("moved") / "data") / "photos"
    assert load(photos).test.fingerprint() == load(moved, seed=1).test.fingerprint()
    assert compute_run_id(configure(photos)) == compute_run_id(configure(moved))


def test_usable_photographs_share_the_digits_and_other_files_are_named(photos):
    Image.new("L", (40, 28), 90).save(photos / "été" / "gray.PNG")
    Image.new("CMYK", (40, 40), (0, 0, 0, 255)).save(photos / "black.jpg")
    Image.new("RGBA", (40, 40), (9, 9, 9, 0)).save(photos / "transparent.png")
    Image.new("RGB", (40, 27), "red").save(photos / "small.png")
    (photos / "empty.jpg").touch()
    (photos / "link.jpg").symlink_to("gone.jpg")
    (photos / "notes.txt").write_text("holiday")
    dataset = load(photos)
    colors = background_colors(dataset)
    np.testing.assert_allclose(sorted(colors), [[0] * 3, [90] * 3, [255] * 3], atol=2)
    assert set(colors.values()) == {40}
    for name in ("small.png", "empty.jpg", "link.jpg", ".txt"):
        assert name in " ".join(dataset.notes)


def test_only_some_photographs_of_a_large_folder_are_used(photos, monkeypatch):
    monkeypatch.setattr(mnist_m, "MAX_PHOTOGRAPHS", 3)
    for shade in range(5):
        Image.new("L", (28, 28), shade).save(photos / f"{shade}.png")
    dataset = load(photos)
    assert len(background_colors(dataset)) == 3
    (note,) = dataset.notes
    assert str(photos) in note
    assert sorted(re.findall(r"\d+", note.replace(str(photos), ""))) == ["3", "5"]
    monkeypatch.setattr(mnist_m, "MAX_PHOTOGRAPHS", 5)
    whole = load(photos)
    assert len(background_colors(whole)) == 5
    assert not whole.notes


def test_a_folder_without_usable_photographs_is_refused(photos):
    for folder in (photos, photos.with_name("missing")):
        with pytest.raises(ConfigError, match=r"data\.backgrounds"):
            load(folder)
    Image.new("RGB", (9, 9)).save(photos / "icon.png")
    with pytest.raises(ConfigError, match=r"icon\.png"):
        load(photos)
