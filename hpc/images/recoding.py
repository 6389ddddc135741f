"""Optional resizing and re-encoding of images while they are packed."""

from dataclasses import dataclass
from typing import Final

import cv2
import numpy as np
import simplejpeg

from structlearn.hpc.images.decode import ImageError, Values, decode_high_depth, decode_image, image_format

DEFAULT_JPEG_QUALITY: Final = 90


@dataclass(frozen=True)
class Recoding:
    """How packing resizes and re-encodes images. The default keeps them as they are.

    Attributes:
        size: maximum length of the shorter side in pixels; None: no limit.
        quality: quality of the JPEG files that are written; None: 90.
    """

    size: int | None = None
    quality: int | None = None

    def __str__(self) -> str:
        if self.size is not None:
            return f"size={self.size},quality={self.quality or DEFAULT_JPEG_QUALITY}"
        return "" if self.quality is None else f"quality={self.quality}"

    def apply(self, data: bytes) -> bytes:
        """Return the encoded image to be packed: `data` itself if there is nothing to change.

        Raises:
            ImageError: the image cannot be decoded.
        """
        deep = decode_high_depth(data)
        pixels = decode_image(data) if deep is None else deep
        if self.size is None and self.quality is None:
            return data
        height, width = pixels.shape[:2]
        shrink = 1.0 if self.size is None else self.size / min(height, width)
        shape = (max(1, round(width * shrink)), max(1, round(height * shrink)))
        if deep is not None:
            return _resize_high_depth(deep, shape) if shrink < 1 else data
        if shrink < 1:
            pixels = np.asarray(cv2.resize(pixels, shape, interpolation=cv2.INTER_AREA), np.uint8)
        elif self.size is not None and image_format(data) == "JPEG":
            return data
        try:
            made: bytes = simplejpeg.encode_jpeg(
                pixels, quality=self.quality or DEFAULT_JPEG_QUALITY, colorsubsampling="420"
            )
        except ValueError as error:
            raise ImageError(f"cannot be written as JPEG ({error})") from None
        return data if shrink >= 1 and image_format(data) == "JPEG" and len(made) >= len(data) else made


def _resize_high_depth(values: Values, shape: tuple[int, int]) -> bytes:
    """Resize an image with more than 8 bits, and encode it as PNG or TIFF of the same dtype. JPEG has only 8 bits."""
    resized = cv2.resize(values.astype(np.float64), shape, interpolation=cv2.INTER_AREA)
    resized = (resized if values.dtype.kind == "f" else np.rint(resized)).astype(values.dtype)
    ending, options = (".png", []) if values.dtype == np.uint16 else (".tif", [cv2.IMWRITE_TIFF_COMPRESSION, 1])
    return cv2.imencode(ending, resized, options)[1].tobytes()
