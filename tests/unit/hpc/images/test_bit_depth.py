"""Images of more than 8 bits keep their values, and every kind of transparency is shown on white."""

import io

import cv2
import numpy as np
import pytest
import torch
from devices import DEVICE
from PIL import Image, ImageOps

from structlearn.hpc import data
from structlearn.hpc.config.sections.data_images import CustomImages, ImageAugment
from structlearn.hpc.data.image_dataset import read_unlabelled_images
from structlearn.hpc.images.decode import decode_image
from structlearn.hpc.images.open_dataset import open_images
from structlearn.hpc.images.packing import Recoding, pack_images
from structlearn.hpc.runtime.errors import RunError

RAMP = np.linspace(0, 1, 64).reshape(8, 8)


def write(root, values, ending):
    """Write the same image four times into each of two classes, for training and for the test."""
    for part in ("train", "test"):
        for name in "ab":
            (root / part / name).mkdir(parents=True)
            for number in range(4):
                path = root / part / name / f"{number}.{ending}"
                assert cv2.imwrite(str(path), values, [cv2.IMWRITE_TIFF_COMPRESSION, 1] if ending == "tif" else [])
    return root


def settings(root, size=8, **keys):
    keys = {"centre": 1.0, "normalize": "none", "batch_size": 4, "validation": 0.0} | keys
    return CustomImages(root=str(root), size=size, **keys)


def batches(config, *, channels_last=False):
    dataset = data.load_dataset(config, 0)
    return data.build_loader(dataset, config, DEVICE, seed=0, rank=0, world_size=1, channels_last=channels_last)


def first_image(config, **keys):
    return next(iter(batches(config, **keys).evaluation_batches("test")))[0][0, 0].numpy()


@pytest.mark.parametrize(
    ("dtype", "ending", "least", "most", "black", "white"),
    [
        ("uint16", "png", 20, 240, 0, 255),
        ("uint16", "png", 100, 4000, 0, 4095),
        ("uint16", "tif", 0, 65535, 0, 65535),
        ("uint16", "pgm", 30000, 30100, 30000, 30100),
        ("int16", "tif", -1000, 3000, -1000, 3000),
        ("int32", "tif", 10**9, 10**9 + 63, 10**9, 10**9 + 63),
        ("float32", "tif", 0.125, 0.875, 0, 1),
        ("float32", "tif", -0.5, 0.25, -0.5, 0.25),
        ("float64", "tif", 0, 200, 0, 255),
    ],
)
def test_values_reach_the_model_unrounded(tmp_path, dtype, ending, least, most, black, white):
    values = (least + RAMP * (most - least)).astype(dtype)
    config = settings(write(tmp_path, values, ending))
    expected = (values.astype(float) - black) * 255 / (white - black)
    np.testing.assert_allclose(first_image(config), expected, atol=1e-4)
    np.testing.assert_allclose(first_image(config, channels_last=True), expected, atol=1e-4)
    dataset = data.load_dataset(config, 0)
    assert dataset.metadata()["pixel_ranges"] == {dtype: [black, white]}
    assert f"{black:g} as black and {white:g} as white" in dataset.notes[1]


def test_missing_pixels_are_black(tmp_path):
    values = RAMP.astype(np.float32)
    values[0, 1:4] = np.nan, -3.4e38, np.inf
    expected = 255 * RAMP
    expected[0, 1:4] = 0
    np.testing.assert_allclose(first_image(settings(write(tmp_path, values, "tif"))), expected, atol=1e-4)


def test_augmentations_and_statistics_are_those_of_the_same_values_in_8_bits(tmp_path):
    values = np.rint(RAMP * 252)
    keys = {"normalize": "channel", "augment": ImageAugment(crop=1.0, trivial=True)}
    flat, deep = (
        torch.cat(
            [
                x
                for x, _ in batches(settings(write(tmp_path / kind, values.astype(kind), "png"), **keys)).epoch_batches(
                    0
                )
            ]
        )
        for kind in ("uint8", "uint16")
    )
    torch.testing.assert_close(deep, flat)


def test_later_images_are_scaled_as_in_training(tmp_path):
    config = settings(write(tmp_path / "bright", (RAMP * 4000).astype(np.uint16), "png"))
    about = data.load_dataset(config, 0).metadata()
    dark = (RAMP * 200).astype(np.uint16)
    root = write(tmp_path / "dark", dark, "png")
    predicted, notes = read_unlabelled_images(root, config, about)
    for images in (predicted, data.read_dataset(settings(root), 0, data.PriorTraining.for_evaluation(about)).test):
        np.testing.assert_allclose(images.read_evenly_spaced(1)[0, 0], dark * (255 / 4095), atol=1e-4)
    assert "4095 as white, as in training" in notes[0]


def test_deep_test_images_beside_training_images_of_8_bits_are_reported(tmp_path):
    write(tmp_path, (RAMP * 4000).astype(np.uint16), "png")
    for path in (tmp_path / "train").glob("*/*.png"):
        cv2.imwrite(str(path), (RAMP * 255).astype(np.uint8))
    assert "4095 as white" in data.load_dataset(settings(tmp_path), 0).notes[1]


@pytest.mark.parametrize(("dtype", "ending"), [("uint16", "png"), ("float32", "tif"), ("int16", "tif")])
def test_packing_to_a_smaller_size_keeps_the_values(tmp_path, dtype, ending):
    values = (RAMP * 4000).astype(dtype)
    root = write(tmp_path / "set", np.kron(values, np.ones((2, 2), dtype)), ending)
    pack_images(
        open_images(root), tmp_path / "x.h5", Recoding(size=8), on_progress=lambda *_: None, report=lambda _: None
    )
    np.testing.assert_allclose(first_image(settings(tmp_path / "x.h5")), values * (255 / 4095), atol=1e-4)


def saved(image, kind, **options):
    file = io.BytesIO()
    image.save(file, kind, **options)
    return file.getvalue()


RGBA = Image.fromarray(np.random.default_rng(0).integers(0, 256, (6, 8, 4), np.uint8))
GREY = RGBA.convert("L")
TURNED = Image.Exif()
TURNED[0x0112] = 6
FILES = {
    "grey png with alpha": saved(RGBA.convert("LA"), "PNG"),
    "grey png with a transparent shade": saved(GREY, "PNG", transparency=GREY.getpixel((0, 0))),
    "png with a transparent palette": saved(RGBA.quantize(), "PNG"),
    "tiff with alpha": saved(RGBA, "TIFF"),
    "grey tiff with alpha": saved(RGBA.convert("LA"), "TIFF"),
    "turned tiff": saved(RGBA.convert("RGB"), "TIFF", exif=TURNED),
    "turned tiff with alpha": saved(RGBA, "TIFF", exif=TURNED),
    "cmyk tiff": saved(RGBA.convert("CMYK"), "TIFF"),
    "webp with alpha": saved(RGBA, "WEBP", lossless=True),
    "turned avif": saved(RGBA, "AVIF", exif=TURNED),
    "jpeg 2000 with alpha": saved(RGBA, "JPEG2000"),
}


@pytest.mark.parametrize("kind", FILES)
def test_an_image_is_what_pillow_shows_on_white(kind):
    image = ImageOps.exif_transpose(Image.open(io.BytesIO(FILES[kind]))).convert("RGBA")
    expected = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image).convert("RGB")
    assert np.abs(decode_image(FILES[kind]) - np.asarray(expected, int)).max() <= 1


def test_transparency_of_16_bits_is_shown_on_white(tmp_path):
    values, alpha = (RAMP * 4000).astype(np.uint16), (RAMP.T * 65535).astype(np.uint16)
    found = first_image(settings(write(tmp_path, np.dstack([values, values, values, alpha]), "png")))
    np.testing.assert_allclose(found, 255 + (values * (255 / 4095) - 255) * alpha / 65535, atol=1e-3)


def test_bytes_behind_a_png_are_harmless_and_missing_ones_are_not(tmp_path):
    file = write(tmp_path, (RAMP * 255).astype(np.uint8), "png") / "train" / "a" / "0.png"
    whole = file.read_bytes()
    file.write_bytes(whole + bytes(100))
    assert len(data.load_dataset(settings(tmp_path), 0).train) == 8
    file.write_bytes(whole[:-40])
    with pytest.raises(RunError, match="is cut off"):
        data.load_dataset(settings(tmp_path), 0)
