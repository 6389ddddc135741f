"""The section ``data`` for images that are files: class folders, tar shards, a table of paths, or one packed file."""

from typing import Annotated, Final, Literal

from pydantic import Field, Strict

from structlearn.hpc.config.sections.data_common import ColumnName, DataSection, Normalize
from structlearn.methods.options import Count, Flag, Fraction, NonNegative, PathText, Text, section

Share = Annotated[float, Strict(), Field(gt=0, le=1)]


@section
class ImageAugment:
    """Random changes to training images. They follow from the seed, the epoch and the image, wherever it is read."""

    crop: Share = 0.08
    """Smallest fraction of an image's area that a random crop keeps; 1: the crop in the middle, as in evaluation."""
    flip: Flag = True
    """Mirror left and right with probability 1/2."""
    trivial: Flag = False
    """Apply one random operation with a random strength to each image (TrivialAugment)."""
    jitter: Fraction = 0.0
    """Change brightness, contrast and saturation, each by a factor between 1 minus this and 1 plus this."""
    erase: Fraction = 0.0
    """Probability that a random rectangle of an image is erased."""
    mixup: NonNegative = 0.0
    """Mix each image and its label with another of the rank's mini-batch, by shares from the beta distribution with
    this parameter; 0: never."""
    cutmix: NonNegative = 0.0
    """Put a rectangle of another image of the batch into each, with its share of the label; the parameter is that of
    mixup. If both are given, one is chosen at random for each image; 0: never."""


@section
class Growth:
    """Smaller images at first, which take less time."""

    size: Count
    """Side of the images in the first epoch, in pixels."""
    epochs: Count
    """Number of epochs after which images have their full size. Until then it grows evenly, in steps of 32 pixels."""


@section
class ImageFolders(DataSection):
    """Keys common to images that are read from files while a run trains."""

    root: PathText
    """The folder, or a file that `structlearn data pack` has made of it. For `images` also tar shards or tables of
    paths and labels: one file, a folder of them, or a pattern such as "train-{000..009}.tar"."""
    size: Count = 224
    """Side of the images that the network gets, in pixels."""
    centre: Share = 0.875
    """Fraction of an image's shorter side that the crop in the middle keeps in evaluation."""
    normalize: Normalize = "imagenet"
    """Subtract a mean from each channel and divide by a standard deviation. imagenet: those of ImageNet, as published
    weights expect; channel: those of a thousand training images; none: values stay as they are, from 0 to 255; or the
    numbers, such as {mean: 0.5, std: 0.5} for many of timm's vision transformers."""
    augment: ImageAugment = ImageAugment()
    """Random changes to training images."""
    grow: Growth | None = None
    """Smaller images in the first epochs; null: all epochs have the full size."""
    test: Fraction | None = None
    """Fraction of the images held out for the test where there is no folder `test`; null: 0.2, or none where there is a
    folder for validation."""
    threads: Count | None = None
    """Number of threads of each rank that read and decode images; null: its share of the cores."""
    stage: Text | None = None
    """Folder on each node's own disk, into which a packed file is copied before the run; null: none."""
    legacy_reader: Flag = False
    """Read images as runs of earlier versions did, which set it by themselves when they resume: only the usual endings
    and names of splits, and only the upper 8 of 16 bits."""


@section
class ImageColumns:
    """The columns of a table of images, where their names and contents leave doubt."""

    path: ColumnName | None = None
    """Name of the column with the images' paths; null: found in the table."""
    label: ColumnName | None = None
    """Name of the column with the classes, or their key in the .json files of tar shards; null: found there."""
    split: ColumnName | None = None
    """Name of the column that says train, val or test; null: found in the table, if it has one."""


NO_COLUMNS: Final = ImageColumns()


@section
class CustomImages(ImageFolders):
    """Images of any size and kind: in a folder for each class, in tar shards, or listed in a table with their classes.

    Folders, shards and tables with `train`, `val` and `test` in their names are these splits.
    """

    name: Literal["images"] = "images"
    columns: ImageColumns = NO_COLUMNS
    """The columns of a table of paths and labels."""


@section
class ImageNet(ImageFolders):
    """ImageNet (ILSVRC 2012) as it is published. Its validation images are the test here."""

    name: Literal["imagenet"] = "imagenet"
    validation: Fraction = 0.01
    """Fraction of the training images held out for validation, drawn from the seed. 0: no validation."""
