"""The section ``data``: the data set that a run trains on."""

import re
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Final, Literal, Self

from pydantic import AfterValidator, BeforeValidator, Tag
from pydantic_core import PydanticCustomError

from structlearn.arguments.root_names import name_root
from structlearn.arguments.used_values import OFF, IfNull
from structlearn.hpc.config.sections.custom_code import CustomSection
from structlearn.hpc.config.sections.data_common import (
    ChannelAxis,
    ColumnName,
    DataFacts,
    DataSection,
    MoveChannels,
    Normalize,
    SeedOfTest,
    TextEncoding,
    as_text,
    image_facts,
)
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
    crop: Annotated[Count | None, OFF] = None
    """Give the model squares of this many pixels a side: from a random position of the padded image in training, and
    from the center in evaluation. null: the images keep their size."""


@section
class InMemoryImages(DataSection):
    """Keys common to all image sets."""

    augment: Augment = Augment()
    """Augmentation of training images."""
    normalize: Normalize | None = "channel"
    """Mean and standard deviation of each channel. `channel`: those of the training samples; `imagenet`: those that
    most pretrained weights expect; `none`: values stay as in the file (0 to 255, digits 0 to 16); or the numbers, such
    as `{mean: 0.5, std: 0.5}`. null, the default with a custom model: the `mean` and `std` in the model's dict
    `pretrained_cfg`, as timm's models have it, or else `channel`. They do not apply with `contrast_norm` or `zca`, nor
    to gray images if they differ by channel. The scaling that comes with the `model.weights` of a run goes first."""
    contrast_norm: Flag = False
    """After `normalize`, give each image the mean 0 and the standard deviation 1, over all its pixels and channels
    (global contrast normalization). `augment` follows, and pads with zeros of this scale."""
    zca: Flag = False
    """After `normalize` and `contrast_norm`, whiten the images: subtract the mean training image, and multiply by
    (C + 0.1 I)^(-1/2), where C is the covariance of the training images. `augment` follows, and pads with zeros of
    this scale. The run's folder keeps the matrix, which has 38 MB for CIFAR."""


@section
class Digits(InMemoryImages):
    """1,797 handwritten digits of 8 x 8 pixels, embedded in scikit-learn; a fifth is the test set."""

    name: Literal["digits"] = "digits"
    test_seed: SeedOfTest = None
    """The seed that draws the test split, as for `tabular`; null: the run's."""

    @property
    def facts(self) -> DataFacts:
        """The images are published."""
        return image_facts(user_files={})


@section
class ImageFiles(InMemoryImages):
    """Image data sets that are read from their published files. Nothing is downloaded.

    MNIST and Fashion-MNIST are IDX files, gzipped or not. CIFAR is the binary version. SVHN is `train_32x32.mat` and
    `test_32x32.mat`. `structlearn data` shows which files were found.
    """

    name: Literal["fashion-mnist", "mnist", "cifar10", "cifar100", "svhn"]
    root: Annotated[PathText | None, IfNull(reason="the files are in a default location")] = None
    """The folder that holds the files; null: the default locations."""

    @property
    def facts(self) -> DataFacts:
        """The images are published."""
        return image_facts(user_files={})


@section
class MnistM(InMemoryImages):
    """MNIST's digits on patches of your photographs.

    Each image is abs(patch - digit) in color, as in Ganin 2015.

    The images depend on the photographs and on the order of their paths, but not on `seed`. All splits take their
    patches from the same photographs.
    """

    name: Literal["mnist-m"] = "mnist-m"
    root: Annotated[PathText | None, IfNull(reason="the files are in a default location")] = None
    """The folder that holds MNIST's files; null: the default locations of `mnist`."""
    backgrounds: PathText
    """A folder of photographs, at any depth; the published data set uses those of BSDS500. They are not resized. Of
    more than 500, a fixed random choice is used. Damaged images, those smaller than a digit, and other files are left
    out, with a note."""

    @property
    def facts(self) -> DataFacts:
        """Only the photographs are the user's."""
        return image_facts(user_files={"backgrounds": Path(self.backgrounds).name})


@section
class SequenceFiles(DataSection):
    """Keys common to text and token ids."""

    root: PathText
    root_folders: Natural = 0
    """How many folders above the last name in `root` tell your data apart, as for `tabular`."""
    length: Count = 50
    """Characters or tokens in a sample. With more than 2,000,000 training samples, or a large corpus of tokens, a run
    does not record them, so one that starts from its weights cannot keep them out of its scores."""
    carry: Flag = False
    """Carry the model's state from each sample to the next one in the text (truncated backpropagation through time). A
    batch then continues the previous one, at `batch_size` positions of the text. false: samples come in random order,
    and each starts with a zero state. Only for `lstm`, where the default is true."""

    @property
    def carries_state(self) -> bool:
        """The key `carry`."""
        return self.carry

    def without_carry(self) -> Self:
        """Return the section with `carry` off."""
        return replace(self, carry=False)

    @property
    def facts(self) -> DataFacts:
        """The samples are windows of `length` tokens or characters."""
        user_files = {"root": name_root(self.root, self.root_folders)}
        return DataFacts("tokens", "sequence", user_files, self.length, test_fraction=None, excludes_overlap=False)


@section
class TextFiles(SequenceFiles):
    """Text for a character model: one file, or one each for training, validation and test (Penn Treebank's form).

    Windows of ``length`` characters are the samples; the target of each character is the next one. Binary files, such
    as token ids or archives, are refused. A file above 16 MiB is read as needed, and must not change during the run.
    """

    name: Literal["text"] = "text"
    root: PathText
    """A text file, whose last two twentieths are the validation and the test split; or a folder of three .txt files
    with `train`, `valid` and `test` in their names. Of the Penn Treebank, `ptb.*` are read and `ptb.char.*` skipped."""
    encoding: TextEncoding = "utf-8"
    """The encoding of the files, as for `tabular`."""


@section
class TokenFiles(SequenceFiles):
    """Token ids for a language model, in files that are read as needed.

    Consecutive windows of ``length`` tokens are the samples; the target of each token is the next one. A file's content
    decides how it is read:

    | file | written by | type of the ids |
    |---|---|---|
    | with NumPy's header; its rows are joined | `numpy.save` | that in the header |
    | with llm.c's header | llm.c, modded-nanogpt | that in the header |
    | bare little-endian ids, with an .idx file beside them | Megatron | that in the .idx file |
    | the same in a .ds file, with .ds.metadata or .ds.index | datatrove | that in those files |
    | the same alone, also under the name .npy | nanoGPT, OLMo and dolma | `dtype` |

    Documents are joined as they lie in the file, and masks for the loss are not read. nanoGPT's `meta.pkl` is never
    opened, because a pickle can run code. Other formats, such as compressed files, are refused whatever `dtype` says.
    For litdata, Arrow and Parquet there is [a conversion](../../guides/pretraining.md#use-tokens-from-other-tools).

    **A large corpus** has more than 2^26 tokens (67 million) in all its splits. A smaller one is read through at each
    start, which finds every wrong id and every change. Of a large one, each rank reads only a few pieces of each file:

    - Ids are checked when a batch is read. A wrong one ends the run, with its file and position.
    - A resume and `evaluate` compare the sizes and the order of the files, and pieces of 1,024 ids: the beginning,
      middle and end of each file, or about 256 in a split with few files. So the corpus may be copied or moved. They
      do not see an edit between these pieces that keeps the file's size.
    - The order of the samples is computed as needed. `placement: auto` leaves the tokens in their files.

    During a run, a file that is written to or replaced is compared in the same way, and a change ends the run. A rank
    keeps up to 768 files open, and at most a quarter of `ulimit -n`. It opens the others for each read.
    """

    name: Literal["tokens"] = "tokens"
    root: PathText
    """A file such as `train.bin`, a folder, or a pattern such as `web_train_*.bin`. Files with `val` or `test` in the
    place of `train` are those splits, and so are subfolders with these names. The shards of a split are joined in the
    order of their numbers. Without other splits, the last two twentieths are held out for them. Of a folder or a
    pattern, the .bin and .npy files are read, or else the .ds files. A file with another suffix must be named, or be
    matched by a pattern that matches none of these."""
    dtype: Literal["uint8", "uint16", "uint32", "int16", "int32", "int64"] | None = None
    """Type of the ids; null: the one that the files state, or else uint16. A bare file that evidently holds other
    numbers, such as floats, is then refused, and so is one with an unknown suffix. With any type, a bare file is
    refused if it is text (except as uint8), or if nearly every second id is about 0, as in a file of a wider type. If
    your ids really are like that, write them with `numpy.save`."""
    vocab_size: Count | None = None
    """Size of the tokenizer's vocabulary, and so of a built-in model's; null: the largest id in the files, plus 1.
    To find that, a new run reads all files, so give it for a large corpus."""


Cell = Annotated[str, BeforeValidator(as_text)]


@section
class Columns:
    """The roles of a table's columns, where they cannot be inferred from the contents."""

    ignore: tuple[ColumnName, ...] = ()
    """Names of columns to leave out."""
    categorical: tuple[ColumnName, ...] = ()
    """Names of columns to treat as categories, even if their values are numbers, or many. A target must be named if
    two of its classes differ only in spelling, such as `a` and `A`."""
    keep: tuple[ColumnName, ...] = ()
    """Names of columns that are inputs although they number the rows, such as the step of a time series."""
    group: Annotated[ColumnName | None, IfNull(reason="each row is split on its own")] = None
    """Name of a column, such as the patient, whose rows with equal values stay in one split. It is no input. The
    fractions `validation` and `test` then count groups. Only the training file needs it; an .npz file cannot have it.
    """


@section
class Tabular(DataSection):
    """Rows of a table, to predict one or more columns.

    Files are text (.csv, .tsv, .txt, .data) or JSON (.jsonl, .ndjson, .json), also gzipped; or .xlsx, .npz or .parquet,
    which needs pyarrow. Separator, decimal mark and header are detected. Whether 1.234 has thousands is
    decided by its column, by the other columns, or by the size of the training values. A cell that stays ambiguous,
    also 1/2/2024, gets a message that names the key to set. A run first prints how it has read the table.

    | in the file | the model gets |
    |---|---|
    | numbers, also with a currency, `%` or thousands separators | a number, centered if float32 would lose digits |
    | yes and no, true and false | 1 and 0 |
    | dates; times of day | days; hours |
    | up to 10 distinct texts, or up to 100 with four rows each | one-hot inputs; all 0 for an unseen value |
    | more or longer texts; a column that numbers the rows | nothing |
    | a missing cell | the training median, and an input that marks it |

    - Inputs are standardized by the training samples: rows per column, images per channel.
    - Classes are compared as text: `01` and `1` are two, but `1` and `1.0` are one. If the target has more than 20
      values that look like measurements, set `task: regression` or list it in `columns.categorical`.
    - Row numbers would betray the target of a sorted table. A column counts as such if it rises by 1 from 0 or 1 and is
      not the only input, or if it has distinct whole numbers under a name like `Id`. `columns.keep` makes it an input.
      Other whole numbers that rise through a table that is sorted by class need `columns.ignore` or `columns.keep`.
    - Titles above the header, units below it, and lines that start with `#` are skipped.
    - JSON has an object or array on each line, an array of these, or a layout of `DataFrame.to_json`. Nested keys
      become columns such as `address.city`. Of a workbook, the first visible sheet is read; if that lacks the target or
      a table, the only other one that has it.
    - In an .npz file, `x` holds the inputs and `y` the targets. Inputs may have more axes, so they may be images:
      see `move_channels`.
    - Every rank holds all rows in memory. Ignored columns are not parsed.
    """

    name: Literal["tabular"] = "tabular"
    root: PathText
    """A file, which is split by the seed; or a folder of files with `train`, `test` and optionally `valid`, `val` or
    `dev` in their names, or with `NAME.data` and `NAME.test`."""
    root_folders: Natural = 0
    """How many folders above the last name in `root` tell your data apart, in a run's id and in tables. With 0, they
    may move anywhere. Folds such as `f1/data.csv` and `f2/data.csv` need 1, which a sweep over them sets itself."""
    encoding: TextEncoding = "utf-8"
    """The encoding of text and JSON files, by any of Python's names: `cp1252` for Excel's CSV on a Western Windows,
    `cp1251` on a Cyrillic one, `utf-16` for its Unicode text. `utf-8` skips a byte-order mark. The encoding is never
    guessed. A file that does not decode is refused, and so is one in UTF-8 that another encoding would garble. The key
    is no part of a run's identity. `evaluate` and `predict` use the run's, unless you give them `--data.encoding`."""
    task: Literal["classification", "regression", "multilabel"] = "classification"
    """`classification`: the distinct values of the target are the classes; `regression`: predict the values of the
    targets; `multilabel`: each target column is a label (1 or 0, true or false, yes or no; empty or -100: unknown)."""
    target: Annotated[Text | tuple[ColumnName, ...] | None, BeforeValidator(as_text)] = None
    """Name of the target column, or several for regression and multilabel; null: the last column (npz: its array y).
    Columns without names are numbered from 0."""
    unlabelled: Literal["refuse", "drop"] = "refuse"
    """Rows without any target. `refuse`: an error that names the line; `drop`: leave them out. A row that has only some
    of several targets is used, and its empty cells count in neither loss, metrics nor statistics."""
    test: Fraction = 0.2
    """Fraction of the rows held out for the test when `root` is a single file."""
    test_seed: SeedOfTest = None
    """The seed that draws these rows; null: the run's. Runs with the same number have the same test split, while their
    own seeds still draw the validation split. A study that chooses by results sets it: see `sweep.test_seed`."""
    columns: Columns = Columns()
    """Columns to leave out, to keep, to treat as categories, or to group the rows by."""
    new_categories: Literal["refuse", "allow"] = "refuse"
    """What happens if a column of categories has several values in another file, and none is among those of the
    training, as with `M` and `F` after `male` and `female`. `allow`: they count as unseen, as new towns should.
    `evaluate` and `predict` use the run's choice, unless you give them `--data.new_categories`."""
    header: Annotated[Flag | None, IfNull(reason="the file has arrays")] = None
    """Whether the first row holds the column names; null: detected."""
    missing: Annotated[tuple[Cell, ...] | None, IfNull(rule="the usual marks, such as NA")] = None
    """Values that count as missing besides empty cells, such as `[-999]`; null: NA, N/A, NaN, null and ?. Use `[]` if
    NA is a category. In columns of numbers and dates these always count as missing, and so do None, a dash and
    spreadsheet errors. If NA is a class of the target, use `[]` too."""
    decimal: Annotated[Literal[".", ","] | None, IfNull(reason="no number shows a decimal mark")] = None
    """Decimal mark of the numbers; null: detected."""
    day_first: Annotated[Flag | None, IfNull(reason="no date has the form 1/2/2024")] = None
    """true: 1/2/2024 is in February; false: in January; null: detected for each column."""
    standardize_targets: Flag = False
    """Train on targets with mean 0 and standard deviation 1 in each column. In a regression the default is true, except
    with a custom model, `loss` or `task`. Predictions and the built-in loss stay in the targets' units.
    Set it to false if the model's outputs have a limited range, such as positive numbers only."""
    move_channels: MoveChannels = None
    """As for custom data: whether the images of an .npz file are stored as (height, width, channels) or (height,
    width), and the model gets them as (channels, height, width). For the built-in image models, and those of
    torchvision and timm, the default is `auto`, which decides by their shape."""
    channel_axis: ChannelAxis = None
    """As for custom data: the axis of a sample in an .npz file that has its fields, each of which is standardized by
    itself. Without it, samples are refused if fields of very different scales would share one."""

    @property
    def facts(self) -> DataFacts:
        """The samples are rows, or the arrays of an .npz file."""
        user_files = {"root": name_root(self.root, self.root_folders)}
        return DataFacts("arrays", self.task, user_files, None, self.test, excludes_overlap=True)


def _is_collate_name(value: str) -> bool:
    return re.fullmatch(r"pad|[A-Za-z_][\w.]*:[A-Za-z_][\w.]*", value) is not None


def _check_collate(value: str | None) -> str | None:
    if value is not None and not _is_collate_name(value):
        raise PydanticCustomError("collate", "write pad, or package.module:function")
    return value


def _check_part_collate(value: str) -> str:
    if value not in {"auto", "stack"} and not _is_collate_name(value):
        raise PydanticCustomError("collate", "write auto, stack, pad, or package.module:function")
    return value


PartCollate = Annotated[str, AfterValidator(_check_part_collate)]
COLLATE_KEYS: Final = ("collate", "valid_collate", "test_collate")


@section
class CustomData(CustomSection, DataSection):
    """A function or class of your own that returns the samples.

    The keys listed here belong to the run. All others are passed to the function, and so is `options`; use that for a
    parameter whose name is taken, such as `batch_size`. Every rank calls the function and must get the same samples. It
    returns one of these, or a dict of any of them with the keys `train` and, optionally, `valid` and `test`:

    - `(inputs, targets)` as tensors, arrays, lists or data frames, with a row for each sample;
    - a map-style `Dataset` or a list, read during training. Samples are `(input, target)` pairs, or any nesting of
      dicts, tuples, tensors, numbers and text;
    - a dict or tuple of arrays, such as a tokenizer's output; a Hugging Face `Dataset` or `DatasetDict`;
    - an `IterableDataset` of torch or Hugging Face: a stream.

    Missing splits are held out by the seed, stratified where each sample has one known class. If your own splits
    overlap, training leaves the held-out samples out. If they are most of its samples, `overlap` decides. Equal inputs
    can also occur by chance. So they are tolerated in up to 5 % of the held-out samples, and in more if the training
    samples have duplicates among themselves.

    **Named test sets.** `test` may be a dict of such parts, as in `{"fine": ..., "viscous": ...}`. The selected model
    is scored on all samples of each at the end, as `test_loss_on_fine` and so on, and the run has no other test score.
    Other characters than letters and digits in a name become `_`. A dict is one split if it shares a key with a
    training sample, or if it has only arrays and a training sample is not just one array.

    **Other sizes.** Held-out samples need the axes of the training samples, and any sizes that the model takes, such as
    a finer grid. That is tried before the first step. An axis that is scaled by its own statistics must keep its size.

    **Groups.** If a map-style data set has the attribute `groups`, with a number or a text for each sample, samples
    with equal ids stay in one split. That holds behind `Subset` and `ConcatDataset` too, where equal ids of different
    members are one group. `validation` and `test` then count groups, stratified by the rarest class of each. A sample
    is left out if a held-out group has a copy of it. Your own splits are not compared by their groups.

    **Augmentation.** If the test samples would come from the training samples' Dataset or stream, and that draws at
    random, the run has no test score, and says so. For one, return a `test` split without the augmentation. A named
    test set from that Dataset is refused.

    **Random numbers.** The generators of torch, numpy and Python, and those that a map-style data set or a collate
    function owns, are seeded for each sample and batch. `torch.manual_seed` in such code acts on its own numbers, and
    not on the training's. Not seeded are threads and processes that your code starts, a generator that it builds only
    in a rare branch, and dropout on a GPU.

    **`set_epoch(n)`** of a map-style training set is called before each pass, from 0, also behind `Subset` and
    `ConcatDataset`. It must keep the length. A worker and a resumed job first catch up with the earlier epochs. If
    held-out samples come from the same object, an evaluation puts it back as it was given, by `set_epoch(0)`.

    **Arrays in files** above 16 MiB are read as needed: memory-mapped arrays and tensors, and datasets of an open h5py
    file. They are read through at the start, to check them. Each sample still takes some indices in memory.
    An HDF5 dataset with a lost source file is refused. So is one with unwritten chunks, unless it has a `fillvalue`.

    **A custom model gets its inputs as they were collated, and a custom loss its targets.** The targets are a dict's
    `labels` or `label`, or a tuple's last entry. Only float64 becomes float32, unless all the model's parameters are
    float64; for such a model the function is called twice. Built-in models and the built-in loss get what they need by
    `convert_inputs` and `convert_targets`. Data frames are matched by their column names.

    **Classes** keep their numbers, which must be alike in all splits. For a built-in model or one that takes `outputs`,
    under the built-in loss, ids, years or -1 and 1 are renumbered from 0; see also `encode_targets`. Mostly distinct
    whole numbers need `task` in pairs. In other samples they are classes, with a warning, if they begin near 0, have
    few gaps, or a tenth of them repeat.

    **The number of classes** comes from a `ClassLabel`, the attribute `classes`, a column of labels or the attribute
    `targets`. Without these, samples are read at the start: all pairs of a map-style data set; up to 20,000 other
    samples if they are in memory or have one class each; 5,000 of a stream of pairs or with one class each; otherwise
    512.

    **Masks** for the built-in loss hold class numbers below 10,000, as (height, width), volumes or PIL images. With the
    values 0 and 255, 255 is the foreground. Beside classes below 250 it is the void label, as in Pascal VOC, and is
    ignored like -100. Gray levels such as 0, 128 and 255 are refused. Masks are read once before the run.

    **Random numbers** from the global generators of torch, numpy and Python depend only on `seed` and the position, so
    a resumed run repeats them. Each evaluation draws the same ones. The limits:

    - Generators of your own, as in albumentations and MONAI, are seeded likewise for each sample of a map-style data
      set, whatever seed you gave them. The run finds those of Python, numpy and torch in the attributes of the data set
      and the collate function, and in the variables that your code names, unless that code is an installed package.
      That needs `threads: 1` or `workers`. The entries that vary by them, such as the image but not its class, are not
      checked for changes.
    - With any other generator a resume is not exact, and the run says so. Give it no fixed seed, with which all ranks
      and workers draw the same. Seed it from a global generator for each sample to resume exactly.
    - Without `workers`, all but torch's global generator repeat only with `threads: 1`, and a model that does not use
      them.
    - A collate function or `__getitems__` draws for a whole batch, so its numbers depend on the batch size.
    - Data code that calls `torch.manual_seed` runs without prefetching, unless it runs in `workers`.

    **A stream** yields single samples, the same on every rank: do not shard it. `__iter__` must restart each time, also
    while another iterator is open. The run does not shuffle; it calls `set_epoch(n)` before pass n if that exists. A
    stream of batches needs a `collate` that joins them, and `batch_size` then counts its items.

    - Every rank reads the whole stream and collates its slice of each global batch, so decode and tokenize in
      `collate`. No sample of a pass is skipped or repeated, and a batch may span two passes.
    - A stream with `state_dict` and `load_state_dict` resumes by them, with any number of ranks. Its state, of plain
      values and tensors, is taken every 1,000 samples. A resume checks that it gives the same 1,000 samples again.
      That of Hugging Face does not after `shuffle`, whose buffer it lacks, unless `buffer_size` is 1. The run says so.
    - Otherwise a resume replays the current pass up to its position, with any number of ranks. A stream that does not
      start the same way twice gets a warning. If it follows a seed of its own, it is replayed from pass 0. If not, the
      resume is not exact, and up to 200,000 samples are searched for the held-out ones. So let it draw from a global
      generator, which the run seeds for each pass, as in WebDataset's `shuffle(1000, rng=random)`; its `seed` and
      `shardshuffle` repeat one order in every epoch. Only the first 256 and the held-out samples are checked for
      changes. Under asynchronous exchanges, a change of ranks may skip or repeat samples.
    - With `steps` it may be endless; defaults then assume 1,000,000 samples. With `epochs` its length is `__len__`, or
      is counted once, up to 200,000 samples.
    - A validation or test stream is kept in memory, up to 1 GiB: whole if its `__len__` is at most 200,000, and else
      its first 10,000 samples. `evaluation.samples` sets another number. A missing split is held out from the first
      5,000 training samples, and training skips all samples equal to those.
    - A stream that is sorted by class is refused if only its beginning would be scored. So is one without its own
      `valid` and `test` that both shuffles and augments. Only its end shows that, so a run's first start reads up to
      200,000 samples of a shuffled stream; with `steps` and no `__len__`, 25,000. A longer one may leak.
    - Training also skips the samples of your own `valid` and `test`, unless these have many duplicates. If `set_epoch`
      would move them, as with `take` and `skip` after `shuffle`, the stream stays at epoch 0, and the run shuffles the
      later passes in blocks of 1,000.
    """

    task: Literal["auto", "classification", "regression", "sequence", "multilabel", "segmentation", "custom"] = "auto"
    """What the targets are. `auto` infers it from their type and shape. If they are ambiguous, it asks for the
    built-in loss. Beside a custom loss it is a guess, which sizes a model and stratifies the splits, but neither
    converts nor refuses targets. `custom` converts neither inputs nor targets.

    | task | logits | targets | loss |
    |---|---|---|---|
    | `classification` | (B, K) | classes (B,) | cross-entropy |
    | `sequence` | (B, T, K) | classes (B, T) | cross-entropy per token |
    | `segmentation` | (B, K, H, W) | classes (B, H, W) | cross-entropy per pixel |
    | `multilabel` | (B, K) | 0, 1 or probabilities (B, K) | binary cross-entropy |
    | `regression` | any shape | floats of the same shape | mean squared error |
    | `custom` | | none, or anything | that of the model or of the key `task` |

    For (input, target) pairs, `multilabel` must be named, and so must `segmentation` unless the masks are integers
    below 40 (or 255) of the images' size. One logit with binary cross-entropy always needs `multilabel`.
    A `classification` may have soft labels, (B, K), from the samples or from `collate`. Training takes them, and scores
    take the most probable class. If the samples have them, name the task.
    Except in a regression, targets of -100 count in neither loss nor metrics. Nor does NaN, where a sample of a
    regression or of `multilabel` has several targets. Ranks and `accumulate` weigh batches by their known targets. For
    pairs from a Dataset or a large file they do so only if a target is missing in 128 evenly spaced samples.
    Segmentation logits that are coarser than the masks by a whole factor are upsampled bilinearly.
    """
    normalize: Normalize = "none"
    """`none`: leave the values as they are, except as `convert_inputs` says. `channel`: standardize by the training
    samples, for each column, channel or field; see `channel_axis`. `imagenet`: by ImageNet's numbers, for pixels that
    are uint8 or from 0 to 1. Or the numbers, such as `{mean: 0.5, std: 0.5}`, in the samples' units unless these are
    uint8. The inputs must be one tensor. Under `model.weights`, pairs are scaled as in the training of those weights.
    """
    channel_axis: ChannelAxis = None
    """The axis of a sample that has its fields or channels, in inputs and targets: 0 for (fields, x, y), and -1 for
    (x, y, fields). `none`: a sample is one field. Each field gets its own mean and deviation under `normalize` and
    `standardize_targets`, and its own error in `relative_l2` and `rmse`. The key scales and moves nothing by itself.

    Targets that have the inputs' shape without that axis are one field. Inputs that `move_channels` has moved have
    their channels first. With any number, samples of one axis are scaled per column.

    null: statistics are per column (samples with one axis), over all values (two axes), or per channel (the first of
    three or more axes). A new run is refused if that may mix fields in floats outside a final square: if they
    look like fields by their shape, as (3, 64) and (64, 64, 3) do, and are no pixels; or if an axis that may have
    fields has an entry that would vary by less than 0.01 after the scaling.
    """
    move_channels: MoveChannels = None
    """Whether images that are stored as (height, width, channels), or as (height, width), reach the model as (channels,
    height, width). The inputs must be one tensor. Targets are not changed, and PIL images need no move.

    - true: move the last axis to the front, or add an axis to gray images.
    - false: the model gets the samples as they are. This is the default for a custom model beside `channel_axis`.
    - `auto`: as true for two axes, and for three that end in up to 4 channels or begin with a square, such as
      (48, 64, 3) or (64, 64, 13). Shapes that begin with up to 4 channels or end in a square stay. The run says when it
      moves the channels, and when it is in doubt. This is the default for the built-in image models (all but `mlp`,
      `lstm`, `gpt` and `llama`).
    - null: as false, with a message if the samples look like images with the channels last.

    Unless this is false, `evaluate` and `predict` take images in either order.
    """
    test: Fraction = 0.2
    """Fraction of the samples held out for the test if the function returns no test split."""
    test_seed: SeedOfTest = None
    """The seed that draws the test split, as for `tabular`; null: the run's. Your code may draw or order the samples
    itself, so this also replaces `seed` for the random numbers of the function, of its data sets and of `collate`.
    Runs with the same number therefore have the same augmentations. Of a stream, they also have the same order and the
    same validation split."""
    standardize_targets: Flag = False
    """As for `tabular`: train a regression on targets with mean 0 and standard deviation 1. The default is true only
    for a built-in model under the built-in loss. It needs `convert_targets`, whose default it makes true. Predictions
    and the built-in loss stay in the targets' units."""
    convert_inputs: Flag = True
    """Convert the inputs of (input, target) pairs as the built-in models need them. The default is false for a custom
    model, which gets type, scale and shape as they were collated.

    If true, inputs become float32, and uint8 is divided by 255; int32 and int64 become int64 tokens. A single number
    gets the shape (samples, 1), and values that are not finite are refused. `evaluate` and `predict` convert pixels
    from 0 to 1 for a model that was trained on uint8, and the reverse. Classes are renumbered as by `encode_targets`.
    """
    convert_targets: Flag = True
    """Give the targets the type and shape that the built-in loss needs; see `task`. The default is false beside a
    custom `loss` or `task`, which gets them as they were collated.

    If true, classes become int64 (samples,), and may be text in pairs. A single number of a regression gets the shape
    (samples, 1), 255 in masks becomes void or the foreground, and pairs with values that the loss cannot take are
    refused. A custom model that takes a dict's `labels` for its own loss still gets them as they were collated, unless
    their classes are renumbered or `encode_targets` is true.
    """
    encode_targets: Flag = False
    """Number the classes from 0 without gaps, for any model. They may be text. The splits of pairs are matched by the
    names in `class_to_idx` or `classes`, also behind `Subset` and `ConcatDataset`, and every class must occur in
    training. In dicts, streams and collated batches, declared classes and tokens keep their numbers,
    `standardize_targets` applies, and values that the built-in loss cannot take are refused.

    The default is true for a built-in model without a custom `task` or `loss`. It needs `convert_targets`, whose
    default it makes true.
    """
    collate: Annotated[str | None, AfterValidator(_check_collate), IfNull(reason="samples are stacked")] = None
    """How a list of samples becomes a batch: in training and, unless `valid_collate` differs, in evaluation.

    - null: samples are stacked, and must have one size. A custom model or loss gets what torch's `default_collate`
      gives, with these exceptions: a list of numbers becomes one tensor; a PIL image becomes (channels, height, width)
      from 0 to 1; and lists of texts or dicts are collected in a list, with an entry for each sample.
    - `pad`: each axis is also padded at its end. The value is -100 under the keys `labels`, `label`, `targets` and
      `target` and in a tuple's last entry, else 0. No `attention_mask` is added.
    - `package.module:function`: your function or callable object. A custom model, loss or task gets its result as it
      is, except that numpy's arrays become tensors. Tensors are moved to the device within dicts, tuples, lists,
      dataclasses, and objects that have a method `to` or `pin_memory`. The run stores one batch, of whose classes it
      keeps only the fields; `workers` send only dicts, tuples and lists. If both inputs and targets are converted, a
      mapping or dataclass becomes a dict, and other objects are refused.

    If the data function has a parameter `collate`, it gets this key instead. To use both, put the function's into
    `options`.
    """
    valid_collate: Annotated[PartCollate | None, IfNull(rule="as `collate`")] = None
    """How validation samples become a batch, also those that are held out from `train`.

    - `stack`, `pad` or `package.module:function`: as for `collate`, where `stack` is null.
    - null: by `collate`, whatever it does, as is usual for masked tokens.
    - `auto`, the default if `collate` is a function: by that function, unless it draws random numbers or mixes the
      labels of different samples. Then it is the function that `test_collate` names, and without one the run is
      refused. A function that draws only for some samples is refused at the first evaluated batch that has one.
    """
    test_collate: Annotated[PartCollate | None, IfNull(rule="as `valid_collate`")] = None
    """The same for the test samples, and for the inputs of `predict`; null: as `valid_collate`."""
    threads: Count = 1
    """Number of threads of each rank that read a map-style data set. Use more than one only if it is thread-safe; one
    that shares an open file is not. Each thread reads one sample at a time, so on slow storage give more threads than
    cores. If no sample arrives for `compute.deadline_s`, the run fails. Python's lock holds threads to about two cores,
    so use `workers` for code that computes. With those, threads read only what is needed before the first step.
    Several threads share the generators of numpy and Python, so only torch's numbers then repeat."""
    workers: Natural | None = None
    """Number of processes of each rank that read a map-style data set and collate its batches, for training and
    evaluation; null or 0: `threads` do that. Give one for each of the rank's cores if the run waits for its data. The
    number changes no batch, so you may change it when you resume.

    - Each worker is a new Python process that imports your module and calls your function again. It takes a few seconds
      to start, and needs about 300 MB beside its own copy of the data set. Your main script is not run again.
      More workers than fit the memory are refused.
    - So the function and `collate` must be named as `module:name`. Objects that are given to `structlearn.train`, and
      functions of the main script, are refused. So are a training stream, and two arrays, which run none of your code.
    - A worker sees nothing that the rank changes in the data set or its module. The run fails if a few samples differ
      between the two at the start.
    - `get_worker_info()` returns None, since the run divides the samples.
    - A worker cannot use MPI or a GPU. Its batches arrive as plain tensors, without a subclass such as `MetaTensor`.
    - If a worker dies, or gives no sample for `compute.deadline_s`, the run fails. It has at least 300 s to start.

    If the data function has a parameter `workers`, it gets this key instead. To use both, put the function's into
    `options`.
    """

    @property
    def collate_functions(self) -> dict[str, str]:
        """The user's collate functions, by their dotted keys."""
        return {f"data.{key}": name for key in COLLATE_KEYS if ":" in (name := getattr(self, key) or "")}

    @property
    def user_functions(self) -> dict[str, str]:
        """The collate functions."""
        return self.collate_functions

    @property
    def facts(self) -> DataFacts:
        """The function's name and options are hashed as they are."""
        return DataFacts("unknown", self.task, {}, None, self.test, excludes_overlap=True)


IMAGE_FILES = ("fashion-mnist", "mnist", "cifar10", "cifar100", "svhn")
SMALL_IMAGES = ("digits", "mnist-m", *IMAGE_FILES)
"""Data whose images are known to be small before they are read. For all others, the loaded samples decide."""

DataConfig = Annotated[
    Annotated[Digits, Tag("digits")]
    | Annotated[ImageFiles, Tag("image files")]
    | Annotated[MnistM, Tag("mnist-m")]
    | Annotated[CustomImages, Tag("images")]
    | Annotated[ImageNet, Tag("imagenet")]
    | Annotated[TextFiles, Tag("text")]
    | Annotated[TokenFiles, Tag("tokens")]
    | Annotated[Tabular, Tag("tabular")]
    | Annotated[CustomData, Tag(CUSTOM_TAG)],
    name_discriminator("digits", dict.fromkeys(IMAGE_FILES, "image files"), custom=True),
]
