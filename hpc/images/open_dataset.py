"""Opening an image dataset by path, whether it is a folder or a packed file."""

from pathlib import Path

from structlearn.hpc.images.file_scan import format_some
from structlearn.hpc.images.image_folder import open_folder
from structlearn.hpc.images.image_source import ImageListing, ImageSource
from structlearn.hpc.images.imagenet import open_imagenet
from structlearn.hpc.images.packed_file import open_packed

__all__ = ["ImageListing", "ImageSource", "describe_listing", "open_images"]

_SPLITS = {"train": "training", "valid": "validation", "test": "test"}


def open_images(root: Path, *, imagenet: bool = False, legacy: bool = False) -> ImageSource:
    """Open a data set of image files.

    Args:
        root: a folder with a folder for each class, with or without parts; or a file that ``data pack`` has written.
        imagenet: the folder is laid out as ImageNet (ILSVRC 2012) is published; its validation images are the test.
        legacy: find the splits and images that earlier versions found.

    Raises:
        ConfigError: there is nothing there, or it is laid out differently.
    """
    root = root.expanduser()
    if root.is_file():
        return open_packed(root, imagenet=imagenet)
    return open_imagenet(root, legacy=legacy) if imagenet else open_folder(root, legacy=legacy)


def describe_listing(listing: ImageListing) -> str:
    """Return the classes and splits of a data set: "2 classes (cat, dog); training: 80 images in Training/, ..."."""
    classes = f"{len(listing.classes):,} classes ({format_some(listing.classes)})"
    folders = {
        part: listing.name(indices.start).partition("/")[0] for part, indices in listing.parts.items() if indices
    }
    if len(listing.parts) == 1 and folders["train"] in listing.classes:
        return f"{classes}; {len(listing):,} images, no folders of splits"
    splits = (f"{_SPLITS[part]}: {len(listing.parts[part]):,} images in {name}/" for part, name in folders.items())
    return f"{classes}; {', '.join(splits)}"
