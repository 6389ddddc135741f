"""Any image comes out upright, in RGB, as Pillow shows it; what is no image is said in a word."""

import io
import struct
from functools import partial

import numpy as np
import pytest
from PIL import Image, ImageCms, ImageOps

from structlearn.hpc.images.decode import Box, ImageError, decode_box, decode_image, image_format, obvious_damage

CHANCE = np.random.default_rng(0)


NOISE = CHANCE.integers(0, 256, (30, 40, 3), dtype=np.uint8)


def smooth(height=90, width=120):
    """A picture without details that a codec would lose."""
    down, across = np.mgrid[0:height, 0:width]
    return np.stack([2 * down, 2 * across, 255 - down - across], 2).clip(0, 255).astype(np.uint8)


def saved(pixels, kind, mode=None, **options):
    picture = pixels if isinstance(pixels, Image.Image) else Image.fromarray(pixels)
    file = io.BytesIO()
    (picture.convert(mode) if mode else picture).save(file, kind, **options)
    return file.getvalue()


def as_pillow(data):
    return np.asarray(ImageOps.exif_transpose(Image.open(io.BytesIO(data))).convert("RGB")).astype(int)


def chosen(box, height, width):
    return box


KINDS = {
    "jpeg": saved(smooth(), "JPEG"),
    "grey jpeg": saved(smooth(), "JPEG", "L"),
    "cmyk jpeg": saved(smooth(), "JPEG", "CMYK", quality=95),
    "progressive jpeg": saved(smooth(), "JPEG", progressive=True),
    "png": saved(smooth(), "PNG"),
    "grey png": saved(smooth(), "PNG", "L"),
    "png of two colours": saved(smooth(), "PNG", "1"),
    "png with a palette": saved(smooth(), "PNG", "P"),
    "webp": saved(smooth(), "WEBP", lossless=True),
    "bmp": saved(smooth(), "BMP"),
    "tiff": saved(smooth(), "TIFF"),
    "ppm": saved(smooth(), "PPM"),
    "jpeg with a colour profile": saved(
        smooth(), "JPEG", icc_profile=ImageCms.ImageCmsProfile(ImageCms.createProfile("sRGB")).tobytes()
    ),
}


@pytest.mark.parametrize("kind", KINDS)
def test_every_kind_looks_as_in_pillow(kind):
    found = decode_image(KINDS[kind])
    assert found.shape == (90, 120, 3)
    assert found.dtype == np.uint8
    assert np.abs(found - as_pillow(KINDS[kind])).max() <= (3 if "cmyk" in kind else 0)


@pytest.mark.parametrize("kind", ["JPEG", "PNG", "WEBP"])
@pytest.mark.parametrize("turn", range(1, 9))
def test_a_turned_image_comes_out_upright(kind, turn):
    exif = Image.Exif()
    exif[0x0112] = turn
    data = saved(smooth(), kind, exif=exif)
    want = as_pillow(data)
    assert (decode_image(data) == want).all()
    out = np.empty((20, 30, 3), np.uint8)
    decode_box(data, lambda height, width: Box(10, 20, height - 30, width - 50), out)
    near = Image.fromarray(want[10:-20, 20:-30].astype(np.uint8)).resize((30, 20), Image.Resampling.BILINEAR)
    assert np.abs(out - np.asarray(near, int)).max() <= 8


def test_the_orientation_is_found_behind_long_metadata():
    exif = Image.Exif()
    exif[0x0112] = 6
    data = saved(smooth(), "JPEG", exif=exif)
    comment = b"\xff\xfe" + (60_002).to_bytes(2) + b"c" * 60_000
    assert np.array_equal(decode_image(data[:2] + 2 * comment + data[2:]), as_pillow(data))


def test_stray_bytes_in_the_header_of_a_jpeg_are_passed_over():
    data = KINDS["jpeg"]
    assert np.array_equal(decode_image(data.replace(b"\xff\xdb", b"\0\0\0\xff\xdb", 1)), as_pillow(data))


def test_transparency_is_shown_on_white():
    pixels = np.dstack([smooth(), np.full((90, 120), 255, np.uint8)])
    pixels[:45, :, 3] = 0
    found = decode_image(saved(pixels, "PNG"))
    assert (found[:45] == 255).all()
    assert (found[45:] == smooth()[45:]).all()
    palette = Image.fromarray(smooth()).convert("P")
    data = saved(palette, "PNG", transparency=palette.getpixel((0, 0)))
    assert (decode_image(data)[0, 0] == 255).all()
    half = np.dstack([np.zeros((4, 4, 3), np.uint8), np.full((4, 4), 128, np.uint8)])
    assert (decode_image(saved(half, "WEBP", lossless=True)) == 127).all()


def test_sixteen_bits_become_eight():
    grey = (np.arange(256, dtype=np.uint16) * 257).reshape(16, 16)
    assert (decode_image(saved(grey, "PNG"))[:, :, 0].ravel() == np.arange(256)).all()


def test_a_large_jpeg_gives_the_same_crop_as_a_lossless_copy():
    pixels = smooth(720, 960) // 2 + 60
    jpeg, png = saved(pixels, "JPEG", quality=98), saved(pixels, "PNG")
    for _ in range(50):
        side = int(CHANCE.integers(200, 700))
        box = Box(*CHANCE.integers(0, 20, 2).tolist(), side, side)
        outs = np.empty((2, 48, 48, 3), np.uint8)
        for data, out in zip((jpeg, png), outs, strict=True):
            decode_box(data, partial(chosen, box), out)
        assert np.abs(outs[0].astype(int) - outs[1]).max() <= 6


def test_a_small_image_is_made_larger():
    out = np.empty((300, 200, 3), np.uint8)
    decode_box(KINDS["jpeg"], lambda height, width: Box(0, 0, height, width), out)
    assert np.abs(out[::60, ::60].astype(int) - as_pillow(KINDS["jpeg"])[::18, ::36]).max() < 12


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"", "is empty"),
        (b"Dear all,\nplease find", "is no image: it begins with 'Dear all"),
        (KINDS["jpeg"][:300], "is damaged or cut off"),
        (KINDS["jpeg"][:-40], "is cut off"),
        (KINDS["jpeg"][:12], "is damaged"),
        (saved(NOISE, "PNG")[:200], "is damaged or cut off"),
        (saved(NOISE, "WEBP")[:200], "is damaged or cut off"),
        (KINDS["png"][:16] + struct.pack(">II", 1 << 20, 1 << 20) + KINDS["png"][24:], "1,048,576 x 1,048,576 pixels"),
    ],
)
def test_what_cannot_be_decoded_is_said(data, message):
    with pytest.raises(ImageError, match=message):
        decode_image(data)


def test_bytes_that_do_not_belong_into_a_jpeg_are_passed_over():
    strange = KINDS["jpeg"][:-2] + b"\0\1\2\3" + KINDS["jpeg"][-2:]
    assert (decode_image(strange) == decode_image(KINDS["jpeg"])).all()
    assert (decode_image(KINDS["jpeg"] + bytes(100)) == decode_image(KINDS["jpeg"])).all()


@pytest.mark.parametrize("kind", KINDS)
def test_a_whole_file_is_not_called_damaged(kind):
    data = KINDS[kind]
    assert image_format(data)
    assert obvious_damage(data[:32], data[-32:], len(data)) is None


def test_plain_damage_is_seen_without_decoding():
    assert obvious_damage(b"", b"", 0) == "is empty"
    assert "is no image" in obvious_damage(b"<html>", b"<html>", 6)
    for kind in ("PNG", "WEBP"):
        cut = saved(NOISE, kind)[:-60]
        assert obvious_damage(cut[:32], cut[-32:], len(cut)) == "is cut off"
