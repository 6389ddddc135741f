"""A user's transform of cropped images, in threads and in workers."""

import importlib
import random
from dataclasses import replace

import numpy as np
import pytest
import torch
from PIL import Image, ImageOps
from torch import nn

import structlearn
from structlearn.hpc.config.sections.data_images import CustomImages, Growth, ImageAugment
from structlearn.hpc.data.image_transform import ImageTransform
from structlearn.hpc.data.loading import loader_factory
from structlearn.hpc.images.image_folder import open_folder
from structlearn.hpc.images.packing import Recoding, pack_images
from structlearn.hpc.runtime.errors import ConfigError, RunError

LAB = """
import random
import numpy as np
import torch
from PIL import ImageOps

OWN = np.random.RandomState(0)
invert, gray, number = ImageOps.invert, ImageOps.grayscale, 3


class Stamp:
    def __call__(self, image):
        for x, draw in enumerate([random.random(), np.random.rand(), torch.rand(1).item(), OWN.rand()]):
            image.putpixel((x, 0), tuple(int(draw * 2**24).to_bytes(3)))
        return image


LEVELS = [256]


def solarize(image):
    return ImageOps.solarize(image, LEVELS[0])


def unseeded(image):
    return ImageOps.invert(image) if random.SystemRandom().random() < 0.5 else image


def to_array(image):
    return np.asarray(image)


def shrink(image):
    return image.resize((3, 3))


def fussy(image):
    return image if np.asarray(image).std() > 50 else 1 / 0
"""


@pytest.fixture(autouse=True)
def _lab(write_module, tmp_path):
    write_module(LAB)
    for number, pixels in enumerate(np.random.default_rng(0).integers(99, size=(24, 40, 48, 3), dtype=np.uint8)):
        folder = tmp_path / "photos" / f"class{number % 2}"
        folder.mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(folder / f"{number}.jpg")


def section(transform=None, **keys):
    keys = {"root": "photos", "size": 16, "batch_size": 6, "normalize": "none", "validation": 0.0, "test": 0.25} | keys
    return CustomImages(augment=ImageAugment(transform=transform and f"lab:{transform}"), **keys)


def images(batches):
    return torch.cat([inputs for inputs, _ in batches])


def test_the_transform_gets_the_cropped_training_images_only(open_loader):
    plain, inverted, gray = (open_loader(section(name)) for name in (None, "invert", "gray"))
    assert torch.equal(images(inverted.epoch_batches(0)), 255 - images(plain.epoch_batches(0)))
    assert torch.equal(images(inverted.evaluation_batches("test")), images(plain.evaluation_batches("test")))
    assert not images(gray.epoch_batches(0)).std(1).any()


def test_its_draws_depend_only_on_seed_epoch_and_image(open_loader):
    one, many = open_loader(section("Stamp", threads=1)), open_loader(section("Stamp", threads=4, batch_size=3))
    state = random.getstate(), torch.get_rng_state()
    first, second = images(one.epoch_batches(0)), images(one.epoch_batches(1))
    assert random.getstate() == state[0]
    assert torch.equal(torch.get_rng_state(), state[1])
    assert torch.equal(images(many.epoch_batches(1)), second)
    draws = torch.cat([first, second])[:, :, 0, :4].transpose(1, 2).reshape(-1, 3)
    assert len(draws.unique(dim=0)) == len(draws)


@pytest.mark.parametrize("channels_last", [False, True])
def test_workers_change_no_batch_of_a_packed_file(open_loader, tmp_path, channels_last):
    pack_images(
        open_folder(tmp_path / "photos"), tmp_path / "p.h5", Recoding(), on_progress=lambda *_: None, report=print
    )
    config = section("Stamp", root="p.h5", size=40, normalize="imagenet", grow=Growth(size=8, epochs=1))
    config = replace(config, augment=replace(config.augment, jitter=0.2, mixup=0.2, trivial=True))
    threads, workers = (open_loader(replace(config, workers=n), channels_last=channels_last) for n in (0, 2))
    for epoch in (0, 1):
        torch.testing.assert_close(*(list(each.epoch_batches(epoch)) for each in (threads, workers)), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("to_array", "must return a PIL image"),
        ("shrink", "16 x 16 pixels, and returns one of 3 x 3"),
        ("number", "is a int"),
        ("missing", "cannot be loaded"),
        ("fussy", r"fails on \S+\.jpg: ZeroDivisionError.*lab\.py, line"),
    ],
)
def test_a_wrong_transform_gives_a_clear_error(open_loader, name, text):
    with pytest.raises(RunError, match=f"data.augment.transform: lab:{name} .*{text}"):
        open_loader(section(name)).first_batch()


def test_a_worker_names_the_image_on_which_the_transform_fails(open_loader):
    with pytest.raises(RunError, match=r"fails on \S+\.jpg: ZeroDivisionError"):
        open_loader(section("fussy", workers=1)).first_batch()


def test_a_change_of_the_transform_that_no_worker_sees_is_noticed(open_loader):
    loader = open_loader(section("solarize", workers=1))
    list(loader.epoch_batches(0))
    importlib.import_module("lab").LEVELS[0] = 128
    with pytest.raises(RunError, match="gives a worker other images"):
        list(loader.epoch_batches(1))


def test_draws_that_cannot_be_seeded_count_as_no_change():
    transform = ImageTransform("lab:unseeded", 8, None)
    for _ in range(10):
        transform.compare(8, transform.checksums(8))


def test_workers_are_the_default_only_for_a_transform_on_many_images_and_several_cores(open_loader, monkeypatch):
    assert open_loader(section("invert"), cores=4).workers == 0
    monkeypatch.setattr(loader_factory, "MIN_IMAGES_FOR_WORKERS", 18)
    assert [open_loader(section("invert"), cores=cores).workers for cores in (1, 4, 64)] == [0, 4, 8]
    assert open_loader(section("invert", workers=0), cores=4).workers == 0
    assert open_loader(section(), cores=4).workers == 0


def test_an_object_transforms_in_threads_and_is_refused_for_workers():
    seen = []

    def transform(image):
        seen.append(image.size)
        return ImageOps.mirror(image)

    data = {"name": "images", "root": "photos", "size": 8, "batch_size": 4, "augment": {"transform": transform}}
    keys = {
        "model": nn.Sequential(nn.Flatten(), nn.Linear(192, 2)),
        "optimizer": "sgd",
        "epochs": 1,
        "progress": "none",
    }
    structlearn.train(data=data, run_dir="a", **keys)
    assert seen.count((8, 8)) > 16
    with pytest.raises(ConfigError, match=r"data\.augment\.transform is an object"):
        structlearn.train(data=data | {"workers": 2}, run_dir="b", **keys)
