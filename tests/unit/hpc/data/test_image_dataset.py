"""Images in files as samples: the same for the same seed, epoch and image, however they are asked for."""

from itertools import islice

import cv2
import numpy as np
import pytest
import torch
from devices import DEVICE

from structlearn.hpc.config.sections.data_images import CustomImages, Growth, ImageAugment, ImageNet
from structlearn.hpc.data import build_loader, load_dataset
from structlearn.hpc.data.image_dataset import image_size_at
from structlearn.hpc.runtime.errors import RunError

pytestmark = pytest.mark.device_ci

CHANCE = np.random.default_rng(3)
EVERYTHING = ImageAugment(crop=0.3, trivial=True, jitter=0.2, erase=0.2, mixup=0.2, cutmix=1.0)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Images of three classes, each of its colour and of a size of its own."""
    root = tmp_path_factory.mktemp("images")
    for part, count in (("train", 20), ("test", 7)):
        for label, name in enumerate(("blue", "green", "red")):
            (root / part / name).mkdir(parents=True)
            for number in range(count):
                height, width = CHANCE.integers(20, 60, 2)
                pixels = CHANCE.integers(0, 60, (height, width, 3), dtype=np.uint8)
                pixels[:, :, label] += 190
                kind = ("jpg", "png", "webp")[number % 3]
                cv2.imwrite(str(root / part / name / f"{number}.{kind}"), pixels)
    return root


def config(root, **keys):
    return CustomImages(**{"root": str(root), "size": 32, "batch_size": 6, **keys})


def feed(settings, rank=0, ranks=1, **keys):
    return build_loader(
        load_dataset(settings, 5), settings, DEVICE, seed=5, rank=rank, world_size=ranks, cores=3, **keys
    )


def alike(left, right):
    left, right = list(left), list(right)
    return len(left) == len(right) and all(
        torch.equal(x, u) and torch.equal(y, v) for (x, y), (u, v) in zip(left, right, strict=True)
    )


def test_a_folder_is_a_data_set(folder):
    found = load_dataset(config(folder), 5)
    assert found.labels == ("blue", "green", "red")
    assert (found.input_shape, found.outputs, found.task) == ((3, 32, 32), 3, "classification")
    assert [len(part) for part in found.parts().values()] == [54, 6, 21]
    assert found.valid.strata.tolist() == [0, 0, 1, 1, 2, 2]
    assert found.fingerprint() == load_dataset(config(folder), 5).fingerprint()
    assert found.fingerprint() != load_dataset(config(folder), 6).fingerprint()


def test_what_was_left_out_is_handed_on(folder, tmp_path):
    for part in ("train", "test"):
        (tmp_path / part).symlink_to(folder / part)
    (tmp_path / "val").mkdir()
    assert load_dataset(config(tmp_path), 5).notes[1:] == (f"{tmp_path / 'val'}: is empty, and left out",)


def test_inputs_are_the_images_and_targets_their_classes(folder):
    for batches in (
        feed(config(folder, normalize="none")).epoch_batches(0),
        feed(config(folder, normalize="none")).evaluation_batches("test"),
    ):
        for inputs, targets in batches:
            assert inputs.dtype == torch.float32
            assert (2 - inputs.mean((2, 3)).argmax(1) == targets).all()  # OpenCV writes blue first


def test_normalised_inputs_have_mean_0_and_deviation_1(folder):
    inputs = torch.cat(
        [x for x, _ in feed(config(folder, normalize="channel", validation=0.0)).evaluation_batches("test")]
    )
    assert inputs.mean((0, 2, 3)).abs().max() < 0.1
    assert (inputs.std((0, 2, 3)) - 1).abs().max() < 0.1


@pytest.mark.parametrize("augment", [ImageAugment(), EVERYTHING, ImageAugment(crop=1.0, flip=False)])
def test_an_epoch_goes_on_with_the_same_bits(folder, augment):
    settings = config(folder, augment=augment)
    whole = list(islice(feed(settings).training_batches(0), 20))
    for start in (1, 8, 9, 13):
        assert alike(whole[start:], islice(feed(settings).training_batches(start), 20 - start))


def test_every_epoch_changes_an_image_differently(folder):
    epochs = [dict(zip(*_by_number(feed(config(folder)), epoch), strict=True)) for epoch in range(2)]
    assert all(not torch.equal(epochs[0][key], epochs[1][key]) for key in epochs[0].keys() & epochs[1].keys())


def _by_number(batches, epoch):
    order = batches._sample_order(epoch, 0).ravel().tolist()
    return order, torch.cat([x for x, _ in batches.epoch_batches(epoch)])


def test_ranks_see_together_what_one_rank_sees(folder):
    one = config(folder, augment=ImageAugment(trivial=True, erase=0.3))
    half = CustomImages(**{**vars(one), "batch_size": 3})
    ranks = [list(feed(half, rank, 2).epoch_batches(1)) for rank in range(2)]
    joined = [(torch.cat([x, u]), torch.cat([y, v])) for (x, y), (u, v) in zip(*ranks, strict=True)]
    assert alike(feed(one).epoch_batches(1), joined)


@pytest.mark.parametrize("parts", [2, 6])
def test_accumulated_batches_are_mixed_as_one_large_batch(folder, parts):
    large = feed(config(folder, augment=EVERYTHING), 1, 2).epoch_batches(1, start=1)
    expected = [pair for x, y in large for pair in zip(x.chunk(parts), y.chunk(parts), strict=True)]
    small = feed(config(folder, augment=EVERYTHING, batch_size=6 // parts), 1, 2)
    torch.testing.assert_close(list(small.with_accumulation(parts).epoch_batches(1, start=1)), expected)


def test_images_grow():
    growing = config("x", grow=Growth(size=16, epochs=3))
    assert [image_size_at(growing, epoch) for epoch in range(5)] == [16, 16, 16, 32, 32]
    imagenet = ImageNet(root="x", grow=Growth(size=128, epochs=10))
    sizes = [image_size_at(imagenet, epoch) for epoch in range(12)]
    assert sizes == sorted(sizes)
    assert set(sizes) == {128, 160, 192, 224}


def test_images_grow_to_the_training_size():
    imagenet = ImageNet(root="x", train_crop_size=176, grow=Growth(size=112, epochs=2))
    assert [image_size_at(imagenet, epoch) for epoch in range(4)] == [112, 144, 176, 176]


def test_the_training_size_leaves_evaluation_as_it_is(folder):
    loader = feed(config(folder, train_crop_size=24, augment=EVERYTHING))
    assert alike(loader.epoch_batches(1), feed(config(folder, size=24, augment=EVERYTHING)).epoch_batches(1))
    assert alike(loader.evaluation_batches("valid"), feed(config(folder)).evaluation_batches("valid"))


def test_the_size_of_an_epoch_is_that_of_its_batches(folder):
    growing = feed(config(folder, grow=Growth(size=16, epochs=1)))
    assert next(growing.epoch_batches(0))[0].shape == (6, 3, 16, 16)
    assert next(growing.epoch_batches(1))[0].shape == (6, 3, 32, 32)
    assert next(growing.evaluation_batches("valid"))[0].shape == (6, 3, 32, 32)


@pytest.mark.parametrize("channels_last", [False, True])
def test_the_memory_format_is_the_one_asked_for(folder, channels_last):
    order = torch.channels_last if channels_last else torch.contiguous_format
    for augment in (ImageAugment(), EVERYTHING):
        batches = feed(config(folder, augment=augment), channels_last=channels_last)
        assert all(x.is_contiguous(memory_format=order) for x, _ in batches.epoch_batches(0))


@pytest.fixture
def damaged(folder, tmp_path):
    """A folder in which one image has lost its middle, and so looks whole from its ends."""
    for name in ("blue", "red"):
        (tmp_path / "some" / name).mkdir(parents=True)
        for path in (folder / "train" / name).iterdir():
            (tmp_path / "some" / name / path.name).symlink_to(path)
    whole = (folder / "train/red/0.jpg").read_bytes()
    (tmp_path / "some/red/0.jpg").unlink()
    (tmp_path / "some/red/0.jpg").write_bytes(whole[:300] + whole[-2:])
    return tmp_path / "some"


def test_an_image_that_cannot_be_decoded_is_named_when_it_is_needed(damaged):
    everything = feed(config(damaged, validation=0.0, test=0.0, batch_size=40))
    with pytest.raises(RunError, match=r"red/0.jpg is .*damaged.* structlearn data verify .*some"):
        next(everything.epoch_batches(0))


def test_files_that_are_plainly_no_images_are_named_before_the_run(damaged, monkeypatch):
    whole = (damaged / "blue/0.jpg").read_bytes()
    for number, content in enumerate((b"", b"no image", whole[: len(whole) // 2])):
        (damaged / "red" / f"x{number}.jpg").write_bytes(content)
    with pytest.raises(
        RunError, match=r"^3 of 43 images cannot be read: .*red/x0.jpg is empty; .*x1.jpg is no image.*; .*x2"
    ):
        load_dataset(config(damaged), 5)
    load_dataset(config(damaged), 5, check_files=False)  # as all ranks but one
    for number in range(5):
        (damaged / "blue" / f"x{number}.png").touch()
    with pytest.raises(RunError, match=r"^8 of 48 images .* and 3 more. To see all"):
        load_dataset(config(damaged), 5)
    monkeypatch.setattr("structlearn.hpc.data.image_dataset.MAX_PRECHECKED_FILES", 47)
    load_dataset(config(damaged), 5)
