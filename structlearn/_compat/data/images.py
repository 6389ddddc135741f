"""Images under ``data.legacy_reader``: fewer extensions and split names, and only the upper 8 of 16 bits."""

from collections.abc import Callable, Mapping
from typing import Any, Final

import numpy as np

from structlearn.hpc.config.sections.data_images import ImageFolders
from structlearn.hpc.images.decode import Values
from structlearn.hpc.images.file_scan import DEFAULT_POLICY, ScanPolicy

LEGACY_POLICY: Final = ScanPolicy(
    suffixes=(b".jpg", b".jpeg", b".jpe", b".png", b".webp", b".bmp", b".ppm", b".pgm", b".tif", b".tiff", b".gif"),
    opens_other_files=False,
    enters_system_folders=True,
    guesses_splits=False,
    normalizes_names=False,
)
CONVERSION_NOTE: Final = "only the upper 8 bits of 16-bit images are used (data.legacy_reader)"


def scan_policy(config: ImageFolders) -> ScanPolicy:
    """Return the policy by which a run finds its images."""
    return LEGACY_POLICY if config.legacy_reader else DEFAULT_POLICY


def fixed_conversion(config: ImageFolders) -> Callable[[Values], Values] | None:
    """Return what a run does to images of more than 8 bits in place of measuring their range, if anything."""
    return _upper_byte if config.legacy_reader else None


def _upper_byte(values: Values) -> Values:
    return (values >> 8).astype(np.uint8) if values.dtype == np.uint16 else values


def trained_ranges(metadata: Mapping[str, Any]) -> dict[str, Any]:
    """Return black and white in a model's training. Taking the upper byte stored no range, and used the whole one."""
    return {"uint16": [0, 65535], **metadata.get("pixel_ranges", {})}
