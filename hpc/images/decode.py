"""Decoding of image files to upright RGB pixels.

JPEG files go through simplejpeg, which takes two thirds of OpenCV's time, and less if a large picture can be decoded at
half or a quarter of its size. Other formats and rare JPEG variants (CMYK) go through OpenCV. Pillow handles what OpenCV
gets wrong: transparency in TIFF files and the orientation of AVIF files. All three release the GIL.
"""

import io
import struct
from collections.abc import Callable
from types import MappingProxyType
from typing import Any, Final, NamedTuple

import cv2
import numpy as np
import numpy.typing as npt
import simplejpeg
from PIL import Image, ImageOps

from structlearn.hpc.images.bit_depth import PixelRanges, rescale_to_255

Pixels = npt.NDArray[np.uint8]
"""(height, width, 3), RGB."""
Values = npt.NDArray[Any]
"""(height, width, channels), of any type."""

MAX_PIXELS: Final = 1 << 28
"""Pixels of the largest image that is decoded: 16,384 x 16,384."""
JPEG_TABLE_BYTES: Final = 1024
"""Size of a JPEG's coding tables, after which a few programs put the EXIF segment."""
_BITS_PER_SAMPLE: Final = 258  # a tag of TIFF

cv2.setNumThreads(0)  # images are decoded in parallel, so OpenCV's own threads would only compete
# Silence OpenCV: errors are reported once, with the file's name. OpenCV 4.11 has this function at its top level.
getattr(cv2.utils, "logging", cv2).setLogLevel(0)


class ImageError(ValueError):
    """An image cannot be decoded. The message is a clause that follows the file's name: "is empty"."""


class Box(NamedTuple):
    """A rectangle of pixels."""

    top: int
    left: int
    height: int
    width: int


def decode_image(data: bytes) -> Pixels:
    """Decode a whole image, upright, with transparent parts composited on white. Raises ImageError."""
    return to_bytes(_decode_reduced(data, None, {})[0])


def to_bytes(pixels: Values) -> Pixels:
    """Round and clip values from 0 to 255 to uint8."""
    return pixels if pixels.dtype == np.uint8 else np.rint(pixels).clip(0, 255).astype(np.uint8)


def decode_high_depth(data: bytes) -> Values | None:
    """Return the stored values of an image of more than 8 bits, upright: grey, BGR or BGRA. None for other images.

    Raises:
        ImageError: the image cannot be decoded.
    """
    kind = image_format(data)
    if kind not in {"TIFF", "PGM", "PPM", "JPEG 2000"} and not (kind == "PNG" and data[24:25] == b"\x10"):
        return None
    values = _decode_stored(data, kind)
    return None if values.dtype == np.uint8 else values


def decode_box(
    data: bytes,
    choose: Callable[[int, int], Box],
    out: Values,
    ranges: PixelRanges = MappingProxyType({}),
) -> None:
    """Decode a rectangle of an image, resized to the shape of `out`.

    Args:
        data: the encoded image.
        choose: returns the rectangle for an image of this height and width.
        out: (height, width, 3), contiguous, uint8 or float32; it receives the result, from 0 to 255.
        ranges: black and white of images of more than 8 bits.

    Raises:
        ImageError: the image cannot be decoded.
    """
    pixels, box = _decode_reduced(data, choose, ranges, out.shape)
    part = pixels[box.top : box.top + box.height, box.left : box.left + box.width]
    shrunk = min(box.height / out.shape[0], box.width / out.shape[1])
    # Linear interpolation skips pixels where it more than halves an image; the mean of areas takes five times as long.
    method = cv2.INTER_AREA if shrunk > 2 else cv2.INTER_LINEAR
    if part.dtype == out.dtype:
        cv2.resize(part, (out.shape[1], out.shape[0]), dst=out, interpolation=method)
    else:
        resized = cv2.resize(part, (out.shape[1], out.shape[0]), interpolation=method)
        out[...] = to_bytes(resized) if out.dtype == np.uint8 else resized


def _decode_reduced(
    data: bytes,
    choose: Callable[[int, int], Box] | None,
    ranges: PixelRanges,
    shape: tuple[int, ...] = (),
) -> tuple[Values, Box]:
    """Decode an image, at a reduced size if that suffices for `shape`. Also return the chosen box in it."""
    kind = image_format(data)
    if kind == "JPEG":
        height, width, usual = _jpeg_header(data)
        _check_size(height, width)
        if usual:
            turn = exif_orientation(data)
            seen = (width, height) if turn > 4 else (height, width)
            box = choose(*seen) if choose else Box(0, 0, *seen)
            least = (0, 0)
            if choose:
                least = (-(-seen[0] * shape[0] // box.height), -(-seen[1] * shape[1] // box.width))
                least = (least[1], least[0]) if turn > 4 else least
            pixels = _turn_upright(_decode_jpeg(data, *least), turn)
            return pixels, _scale_box(box, seen, pixels.shape)
    stored = _decode_stored(data, kind)
    pixels = _to_rgb(stored, ranges)
    return pixels, choose(*pixels.shape[:2]) if choose else Box(0, 0, *pixels.shape[:2])


def _jpeg_header(jpeg: bytes) -> tuple[int, int, bool]:
    """Return a JPEG's height and width, and whether simplejpeg can decode it: no CMYK, no stray bytes in the header."""
    try:
        height, width, colours, _ = simplejpeg.decode_jpeg_header(jpeg)
    except ValueError as error:
        try:
            height, width, _, _ = simplejpeg.decode_jpeg_header(jpeg, strict=False)
        except ValueError, KeyError:  # KeyError: the header ends before it names the colours
            raise ImageError(f"is damaged or cut off ({_error_text(error)})") from None
        return height, width, False
    return height, width, colours in {"Gray", "YCbCr", "RGB"}


def _decode_jpeg(data: bytes, height: int, width: int) -> Pixels:
    """Decode a JPEG at the smallest size of at least `height` x `width` that is faster than the full size."""
    size = {"min_height": height, "min_width": width, "min_factor": 2}
    try:
        return simplejpeg.decode_jpeg(data, **size)  # type: ignore[no-any-return]
    except ValueError as error:
        if "Premature end" in str(error):
            raise ImageError("is cut off") from None
    try:  # some cameras and ImageNet have stray bytes, which every decoder skips
        return simplejpeg.decode_jpeg(data, **size, strict=False)  # type: ignore[no-any-return]
    except ValueError as error:
        raise ImageError(f"is damaged ({_error_text(error)})") from None


def _scale_box(box: Box, seen: tuple[int, int], shape: tuple[int, ...]) -> Box:
    """Scale a box to an image that was decoded at another size."""
    if shape[:2] == seen:
        return box
    down, across = shape[0] / seen[0], shape[1] / seen[1]
    top, left = min(round(box.top * down), shape[0] - 1), min(round(box.left * across), shape[1] - 1)
    height = min(max(1, round(box.height * down)), shape[0] - top)
    width = min(max(1, round(box.width * across)), shape[1] - left)
    return Box(top, left, height, width)


def _decode_stored(data: bytes, kind: str) -> Values:
    """Decode any image to its stored values, upright, in OpenCV's channel order: gray, BGR or BGRA."""
    if kind in {"TIFF", "AVIF", "JPEG 2000"} and (by_pillow := _decode_with_pillow(data, kind)) is not None:
        return by_pillow
    if kind == "PNG" and len(data) > 24:
        _check_size(*reversed(struct.unpack(">II", data[16:24])))
    if not data:
        raise ImageError(_not_an_image_reason(data))
    values = np.frombuffer(data, np.uint8)
    try:
        # CMYK is converted by OpenCV alone; transparency is there only if nothing is converted.
        flags = cv2.IMREAD_COLOR | cv2.IMREAD_IGNORE_ORIENTATION if kind == "JPEG" else cv2.IMREAD_UNCHANGED
        found: Any = cv2.imdecode(values, flags)
    except cv2.error as error:
        raise ImageError(f"cannot be decoded ({' '.join(str(error.err or error).split())})") from None
    if found is None:
        raise ImageError("is damaged or cut off" if kind else _not_an_image_reason(data))
    if found.ndim == 2:
        found = _expand_gray_png(found, data) if kind == "PNG" else found[:, :, None]
    return _turn_upright(found, exif_orientation(data))


def _decode_with_pillow(data: bytes, kind: str) -> Pixels | None:
    """Decode an AVIF image, or any other with an 8-bit alpha channel, as BGRA; None for all others."""
    try:
        with Image.open(io.BytesIO(data)) as image:
            bits = getattr(image, "tag_v2", {}).get(_BITS_PER_SAMPLE, (8,))
            if kind != "AVIF" and (image.mode not in {"LA", "PA", "RGBA"} or max(bits) > 8):
                return None
            return np.asarray(ImageOps.exif_transpose(image).convert("RGBA"))[:, :, [2, 1, 0, 3]]
    except OSError, ValueError, SyntaxError, RuntimeError, Image.DecompressionBombError:  # OpenCV tries, and reports
        return None


def _expand_gray_png(grey: Values, data: bytes) -> Values:
    """Add a channel axis to a gray PNG. Return BGRA if it has a transparent shade, which OpenCV ignores."""
    at = data.find(b"\0\0\0\2tRNS", 0, data.find(b"IDAT"))
    if at < 0:
        return grey[:, :, None]
    opaque = np.iinfo(grey.dtype).max
    shade = int.from_bytes(data[at + 8 : at + 10]) * opaque // (2 ** data[24] - 1)
    return np.dstack([grey, grey, grey, np.where(grey == shade, 0, opaque).astype(grey.dtype)])


def drop_alpha(values: Values) -> Values:
    """Return stored values without their alpha channel."""
    return values[:, :, :-1] if values.shape[2] in {2, 4} else values


def _to_rgb(values: Values, ranges: PixelRanges) -> Values:
    """Convert stored values to RGB from 0 to 255, composited on white: uint8, or float32 for more than 8 bits."""
    shown: Any = drop_alpha(values)
    alpha = values[:, :, shown.shape[2] :]
    if values.dtype != np.uint8:
        shown = rescale_to_255(shown, ranges)
        if alpha.size:
            opacity = (alpha / (1 if alpha.dtype.kind == "f" else np.iinfo(alpha.dtype).max)).astype(np.float32)
            shown = 255 + (shown - 255) * np.nan_to_num(opacity).clip(0, 1)
    elif alpha.size:
        opaque = alpha.astype(np.uint16)
        shown = ((shown * opaque + 255 * (255 - opaque) + 127) // 255).astype(np.uint8)
    return np.repeat(shown, 3, 2) if shown.shape[2] == 1 else np.ascontiguousarray(shown[:, :, ::-1])


def _check_size(height: int, width: int) -> None:
    if height * width > MAX_PIXELS:
        raise ImageError(
            f"has {width:,} x {height:,} pixels, and {MAX_PIXELS:,} are the most that is decoded; shrink it"
        )


def _error_text(error: Exception) -> str:
    return " ".join(str(error).split()).rstrip(".")


# --- kinds of files ------------------------------------------------------------------------------------

_MAGIC_BYTES: Final = (
    (b"\xff\xd8\xff", "JPEG"),
    (b"\x89PNG\r\n\x1a\n", "PNG"),
    (b"GIF8", "GIF"),
    (b"BM", "BMP"),
    (b"II*\0", "TIFF"),
    (b"MM\0*", "TIFF"),
    (b"II+\0", "TIFF"),
    (b"MM\0+", "TIFF"),
    (b"\0\0\0\x0cjP  ", "JPEG 2000"),
    (b"\xff\x4f\xff\x51", "JPEG 2000"),
    (b"P1", "PBM"),
    (b"P4", "PBM"),
    (b"P2", "PGM"),
    (b"P3", "PPM"),
    (b"P5", "PGM"),
    (b"P6", "PPM"),
)


def image_format(data: bytes) -> str:
    """Return the format of an image file from its first bytes, whatever its name; empty if it is unknown."""
    if data[:4] == b"RIFF" and data[8:12] == b"WEBP":
        return "WebP"
    if data[4:12] in {b"ftypavif", b"ftypavis"}:
        return "AVIF"
    return next((kind for beginning, kind in _MAGIC_BYTES if data.startswith(beginning)), "")


def _not_an_image_reason(data: bytes) -> str:
    if not data:
        return "is empty"
    if data[4:11] in {b"ftyphei", b"ftypmif"}:
        return "is a HEIC image, which cannot be read; convert it to JPEG"
    start = data[:16].decode("ascii", "replace")
    return f"is no image: it begins with {start!r}"


def obvious_damage(start: bytes, end: bytes, size: int) -> str | None:
    """Return what is obviously wrong with a file, judging by its first and last bytes, without decoding it.

    A truncated PNG or WebP lacks its closing bytes. An intact PNG may have more bytes after them, which only decoding
    can tell apart.

    Args:
        start: the first 32 bytes, or all.
        end: the last 32 bytes, or all.
        size: the file's size in bytes.
    """
    kind = image_format(start)
    if not kind:
        return _not_an_image_reason(start)
    cut = (kind == "PNG" and b"IEND" not in end) or (kind == "WebP" and size < 8 + int.from_bytes(start[4:8], "little"))
    return "is cut off" if cut else None


# --- orientation ---------------------------------------------------------------------------------------


def exif_orientation(data: bytes) -> int:
    """Return an image's EXIF orientation, 1 to 8; 1 if it is upright or has none."""
    jpeg = data.startswith(b"\xff\xd8")
    for mark, gap in ((b"Exif\0\0", 6),) if jpeg else ((b"eXIf", 4), (b"EXIF", 8)):
        found = data.find(mark, 0, _metadata_end(data) + JPEG_TABLE_BYTES if jpeg else None)
        if found < 0:
            continue
        at = found + gap
        if data[at : at + 6] == b"Exif\0\0":  # some write JPEG's mark into a WebP, too
            at += 6
        order = {b"II": "<", b"MM": ">"}.get(data[at : at + 2])
        try:
            return _orientation_tag(data, at, order) if order else 1
        except struct.error:  # cut off: as if it were not there
            return 1
    return 1


def _metadata_end(jpeg: bytes) -> int:
    """Return where a JPEG's comments and application segments end. A color profile may precede the EXIF segment."""
    at = 2
    while jpeg[at : at + 2] >= b"\xff\xe0":
        at += 2 + int.from_bytes(jpeg[at + 2 : at + 4])
    return at


def _orientation_tag(data: bytes, at: int, order: str) -> int:
    """Return the orientation in the first directory of the TIFF structure at offset `at`."""
    (first,) = struct.unpack_from(f"{order}I", data, at + 4)
    (entries,) = struct.unpack_from(f"{order}H", data, at + first)
    for number in range(min(entries, 512)):
        offset = at + first + 2 + 12 * number
        if struct.unpack_from(f"{order}H", data, offset) == (0x0112,):
            (value,) = struct.unpack_from(f"{order}H", data, offset + 8)
            return value if 1 <= value <= 8 else 1
    return 1


def _turn_upright(pixels: Values, turn: int) -> Values:
    """Rotate and flip an image according to its EXIF orientation."""
    if turn == 1:
        return pixels
    if turn > 4:
        pixels = pixels.transpose(1, 0, 2)
    if turn in {3, 4, 7, 8}:
        pixels = pixels[::-1]
    if turn in {2, 3, 6, 7}:
        pixels = pixels[:, ::-1]
    return np.ascontiguousarray(pixels)
