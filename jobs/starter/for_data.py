"""Starting files for images and for text."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.config.data_files.dataset_metadata import read_dataset_metadata
from structlearn.hpc.config.data_files.locate import locate_data_files
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.config.sections.data_images import CustomImages
from structlearn.hpc.errors import ConfigError
from structlearn.jobs.starter.starter_file import StarterFile
from structlearn.jobs.starter.training_file import TRAINING_FRACTION, DataKeys, training_file

_LARGEST_SIDE: Final = 224
_SMALL_SIDE: Final = 64
"""Up to this side, images get a small model, and crops that keep most of them."""
_CONTEXT_LENGTHS: Final = (64, 32, 16, 8)


def digits_file(given: Mapping[str, Any]) -> StarterFile:
    """Return a starting file that needs no data of the user's."""
    data: DataKeys = {"name": ("digits", "embedded; structlearn data lists the others")}
    return training_file("the embedded digits", data, given, ("cnn", "structlearn models lists the others"), 1294, 32)


def images_file(root: Path, given: Mapping[str, Any]) -> StarterFile:
    """Return the starting file for images. It lists the files, and reads a sample of them for their sizes."""
    from structlearn.hpc.images.inspection import summarize_images
    from structlearn.hpc.images.open_dataset import describe_listing, open_images

    section = validate_config({"data": {**given, "name": "images", "root": str(root)}}).data
    assert isinstance(section, CustomImages)
    source = open_images(root, columns=section.columns, read_table=_read_path_table)
    summary = summarize_images(source)
    side = summary.pixels["median"][0]
    size = given.get("size", max(8, min(side, _LARGEST_SIDE)))
    small = size <= _SMALL_SIDE
    data: DataKeys = {
        "name": ("images", ""),
        "root": (str(root), ""),
        "size": (size, f"pixels; the median shorter side is {side}"),
        "augment": ({"crop": 0.7 if small else 0.35, "flip": True}, "flip: false if left and right matter"),
    }
    if small:
        data["centre"] = (1.0, "evaluate on the whole image")
    model = ("cnn", "or resnet18, vit") if small else ("resnet18", "add weights: FILE to fine-tune trained weights")
    samples = summary.parts["train"] * (1 if len(summary.parts) > 1 else TRAINING_FRACTION)
    found = describe_listing(source.listing)
    to_do = "some images cannot be read; structlearn data verify lists them" if summary.unreadable else ""
    return replace(training_file(found, data, given, model, int(samples), 32), to_do=to_do)


def _read_path_table(path: Path) -> dict[str, list[str]]:
    from structlearn.hpc.data.tables.table_file import read_text_columns  # it loads pandas

    return read_text_columns(path)


def text_file(root: Path, given: Mapping[str, Any]) -> StarterFile:
    """Return the starting file for a text, with the longest usual context that each of its splits has room for."""
    for length in [given["length"]] if "length" in given else _CONTEXT_LENGTHS:
        section = validate_config({"data": {**given, "name": "text", "root": str(root), "length": length}}).data
        if samples := read_dataset_metadata(section, locate_data_files(section)).samples:
            break
    else:
        raise ConfigError(f"{root}: is too short to train on, or not in UTF-8; give a longer text, saved in UTF-8")
    data: DataKeys = {
        "name": ("text", "predict each next character"),
        "root": (str(root), "the last tenth is for validation and test" if root.is_file() else ""),
        "length": (length, "characters of context"),
    }
    found = f"a text with about {samples[0] * length:,} characters for training"
    return training_file(found, data, given, ("gpt", "or lstm"), samples[0], 16)
