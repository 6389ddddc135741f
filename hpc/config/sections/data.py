"""The section ``data``: the data set that a run trains on."""

import re
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, BeforeValidator, Tag
from pydantic_core import PydanticCustomError

from structlearn.hpc.config.sections.custom_code import CustomSection
from structlearn.hpc.config.sections.data_common import ColumnName, DataSection, Normalize, as_text
from structlearn.hpc.config.sections.data_images import CustomImages, ImageNet
from structlearn.hpc.config.sections.named_unions import CUSTOM_TAG, name_discriminator
from structlearn.methods.options import Count, Flag, Fraction, Natural, PathText, Text, section


@section
class Augment:
    """Random changes to training images, drawn for a whole batch at once on its device."""

    pad: Natural = 0
    """Pad by this many pixels of zeros on each side, then crop back at a random position (4 is usual on CIFAR)."""
    flip: Flag = False
    """Mirror left and right with probability 1/2."""


@section
class InMemoryImages(DataSection):
    """Keys common to all image sets."""

    augment: Augment = Augment()
    """Augmentation of training images."""
    normalize: Normalize = "channel"
    """Subtract the mean of each channel and divide by its standard deviation, both from training samples;
    none: the values of the file as they are (0 to 255, digits 0 to 16); imagenet: by the numbers of ImageNet, as
    published weights expect; or your numbers, such as {mean: 0.5, std: 0.5}."""


@section
class Digits(InMemoryImages):
    """1,797 handwritten digits of 8 x 8 pixels, embedded in scikit-learn; a fifth is the test set."""

    name: Literal["digits"] = "digits"


@section
class ImageFiles(InMemoryImages):
    """Image sets that are read from files in their published form."""

    name: Literal["fashion-mnist", "mnist", "cifar10", "cifar100", "svhn"]
    root: PathText | None = None
    """Folder that holds the files; null: look in the usual places."""


@section
class TextFiles(DataSection):
    """Text for a character model: one file, or one each for training, validation and test (Penn Treebank's form).

    Windows of ``length`` characters are the samples; the target of each character is the next one.
    """

    name: Literal["text"] = "text"
    root: PathText
    """A text file, whose last two twentieths are the validation and the test; or a folder with three .txt files, which
    have `train`, `valid` and `test` in their names. Of the Penn Treebank's published folder these are `ptb.*`;
    `ptb.char.*`, with a blank after every character, are skipped."""
    length: Count = 50
    """Characters in a sample."""
    carry: Flag = False
    """Carry the model's state from each sample to the next one in the text (truncated backpropagation through time). A
    batch then reads at `batch_size` positions of the text, which advance from batch to batch. false: samples are in
    random order, and each starts with a zero state. For `lstm`, where the default is true.
    """


Cell = Annotated[str, BeforeValidator(as_text)]


@section
class Columns:
    """The roles of a table's columns, where they cannot be inferred from the contents."""

    ignore: tuple[ColumnName, ...] = ()
    """Names of columns to leave out."""
    categorical: tuple[ColumnName, ...] = ()
    """Names of columns whose values are categories, even if they are numbers, or many."""


@section
class Tabular(DataSection):
    """Rows of a table, to predict one or more columns.

    Files are text (.csv, .tsv, .txt, .data) or JSON (.jsonl, .ndjson, .json), also with .gz; .xlsx, .parquet or .npz.
    Separator, decimal mark, encoding and the names of columns are found in the file. Numbers are inputs as they are;
    texts with few values become an input for each value, dates days. For a missing cell stands the median, and another
    input says so. The first line of a run says what was understood. In an npz file, the array x may also hold samples
    of any shape, such as images (samples, channels, height, width). Inputs are scaled by mean and standard deviation
    of the training samples: rows by columns, images by channels.
    """

    name: Literal["tabular"] = "tabular"
    root: PathText
    """A file, which is split by the seed; or a folder of files with `train`, `test` and, if there is one, `valid`,
    `val` or `dev` in their names."""
    task: Literal["classification", "regression", "multilabel"] = "classification"
    """classification: the distinct values of the target are the classes; regression: predict the values of the
    targets; multilabel: each target column is a label that applies or not (1 or 0, true or false, yes or no; -100:
    unknown)."""
    target: Annotated[Text | tuple[ColumnName, ...] | None, BeforeValidator(as_text)] = None
    """Name of the target column, or several for regression and multilabel; null: the last column (npz: its array y).
    Columns without names are numbered from 0."""
    unlabelled: Literal["refuse", "drop"] = "refuse"
    """Rows whose target is missing. refuse: the run does not start, and says which line it is; drop: leave them out."""
    test: Fraction = 0.2
    """Fraction of the rows held out for the test when `root` is a single file."""
    columns: Columns = Columns()
    """Columns to leave out or to take for categories."""
    header: Flag | None = None
    """Whether the first row of the table has the names of the columns; null: found in the file."""
    missing: tuple[Cell, ...] | None = None
    """Cells that count as missing besides empty ones, such as [-999]; null: NA, N/A, NaN, null and ?. In columns of
    numbers and dates these always count as missing, and so do None, a dash and spreadsheet errors.
    """
    decimal: Literal[".", ","] | None = None
    """Decimal mark of the numbers; null: found in the file."""
    day_first: Flag | None = None
    """true: 1/2/2024 is in February; false: in January; null: found in the column."""
    standardize_targets: Flag = False
    """Train on targets with mean 0 and standard deviation 1 in each column, so that their size does not matter; in a
    regression the default is true, except with a custom `loss` other than torch's MSE and L1. Predictions and the
    built-in loss are in the targets' own units all the same. Set it to false for a network whose outputs have a limited
    range, such as positive numbers only."""


def is_collate_name(value: Any) -> bool:
    """Return whether a value is one that ``data.collate`` takes."""
    return isinstance(value, str) and re.fullmatch(r"pad|[A-Za-z_][\w.]*:[A-Za-z_][\w.]*", value) is not None


def _check_collate(value: str | None) -> str | None:
    if value is not None and not is_collate_name(value):
        raise PydanticCustomError("collate", "write pad, or package.module:function")
    return value


@section
class CustomData(CustomSection, DataSection):
    """A function of your own that returns the samples.

    The keys below and those of all data sets are the run's. All others are passed to the function, and so is what
    ``options`` holds.
    """

    task: Literal["auto", "classification", "regression", "sequence", "multilabel", "segmentation", "custom"] = "auto"
    """classification: a class for each sample; regression: numbers for each sample; sequence: a class at each position
    of each sample; multilabel: 0 or 1 for each sample and label; segmentation: a mask with a class for each pixel;
    custom: none of these, so that the model or the key `task` gives the loss; auto: by the types of inputs and
    targets, where they leave no doubt."""
    normalize: Normalize = "none"
    """channel: subtract the mean and divide by the standard deviation, both from training samples, of each column
    (samples of one axis), of each channel (the first of three axes or more), or of all values (two axes); none: leave
    the values as they are, but divide uint8 by 255; imagenet: by the numbers of ImageNet, for pixels that are uint8 or
    from 0 to 1; or your numbers, such as {mean: 0.5, std: 0.5}, in the samples' own units unless these are uint8."""
    test: Fraction = 0.2
    """Fraction of the samples held out for the test when the function returns none for it."""
    standardize_targets: Flag = False
    """Train on targets with mean 0 and standard deviation 1 in each column, so that their size does not matter; in a
    regression the default is true, except with a custom `loss` other than torch's MSE and L1. Predictions and the
    built-in loss are in the targets' own units all the same. Set it to false for a network whose outputs have a limited
    range, such as positive numbers only."""
    collate: Annotated[str | None, AfterValidator(_check_collate)] = None
    """How a list of samples becomes a batch. null: they are stacked, and must have one size; pad: they are padded to
    the longest, with zeros, and with -100 in the targets; `package.module:function`: your function of that list."""
    threads: Count = 1
    """Number of threads of each rank that read samples of an object by index. More than one are for an object that
    several threads may use at once."""


IMAGE_FILES = ("fashion-mnist", "mnist", "cifar10", "cifar100", "svhn")

DataConfig = Annotated[
    Annotated[Digits, Tag("digits")]
    | Annotated[ImageFiles, Tag("image files")]
    | Annotated[CustomImages, Tag("images")]
    | Annotated[ImageNet, Tag("imagenet")]
    | Annotated[TextFiles, Tag("text")]
    | Annotated[Tabular, Tag("tabular")]
    | Annotated[CustomData, Tag(CUSTOM_TAG)],
    name_discriminator("digits", dict.fromkeys(IMAGE_FILES, "image files"), custom=True),
]
