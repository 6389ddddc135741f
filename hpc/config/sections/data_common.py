"""What the kinds of the section ``data`` share: their facts, batch size, splits, placement and ``normalize``."""

from annotationlib import Format, get_annotations
from collections.abc import Iterator, Mapping
from dataclasses import fields
from typing import Annotated, Any, Final, Literal, NamedTuple, Self

from pydantic import AfterValidator, BeforeValidator, Discriminator, Field, Strict, Tag, model_validator

from structlearn.arguments.used_values import IfNull
from structlearn.hpc.config.sections.data_partition import PartitionConfig
from structlearn.methods.options import Count, Flag, Fraction, Natural, Positive, Text, section


class DataFacts(NamedTuple):
    """What is known of some data without reading them. No fact has a default, so each kind of data decides them all."""

    inputs: Literal["images", "tokens", "arrays", "unknown"]
    """Pixels; windows of token ids in three given splits, with the next ids as targets; other numbers, which are
    images only if `read_dataset_metadata` says so; or anything, which is checked when it is loaded."""
    task: str
    """The task of the reader's `RawDataset`; `auto` if that depends on the samples."""
    user_files: Mapping[str, str]
    """Each key with a path to custom data, and the file name that stands for this path in the run's id.
    A `root` that is not here says only where a copy of a published data set lies, and is no part of the id."""
    tokens_per_sample: int | None
    """None unless the keys fix it. A length in `tokens` needs it."""
    test_fraction: float | None
    """The part that is held out if the data have no test split; None: a fifth, or none beside a validation split."""
    excludes_overlap: bool
    """Whether to search the samples for copies, so that none is both trained on and held out."""


@section
class DataSection:
    """Keys common to all data sets."""

    batch_size: Count = 32
    """Samples in a batch of one rank. The global batch is this times the number of ranks."""
    train_size: Annotated[Count | None, IfNull(reason="all training samples are used")] = None
    """Train on this many samples, drawn from the seed and stratified by class; null: on all. Of a stream, each pass
    ends after this many."""
    validation: Fraction = 0.1
    """Fraction of the training samples held out for validation, drawn from the seed. If the data have their own
    validation split, any value above 0 selects it. 0: no validation."""
    overlap: Literal["refuse", "allow"] = "refuse"
    """What happens if held-out samples cannot be kept from training: if most training samples are also in your own
    validation or test split, or if `model.weights` or a teacher has trained on the samples that would be scored.
    `refuse`: the run does not start. `allow`: it scores them, as for a check that a model can fit its training samples.
    A smaller overlap is left out in either case, except from a text: that is refused if the training text has over a
    quarter of 32 passages of it, and a smaller share is stated.
    Of other data, `evaluate` leaves out the samples that were trained on; with `allow` it scores all.

    A `Dataset` above 20,000 samples or 2^26 values is searched for copies only if 4,096 random samples of each split,
    or 256 MiB of them, have some. So rare copies stay unknown there, as do all copies in one that augments or has over
    a million samples."""
    partition: Annotated[PartitionConfig | None, IfNull(reason="each epoch deals all samples to the ranks")] = None
    """Give each rank a fixed share of the training samples; null: each epoch deals one shuffle of all samples to the
    ranks. Its `name` is `dirichlet`, `random` or `package.module:function`.

    The shares follow from `seed`, the samples and the number of ranks that train, and not from the exchange. A
    dedicated parameter server has none, and a single rank has all samples. The run shows the shares' largest classes,
    and records all counts in `/partition`.

    - A rank passes over its share again and again, each time in a new order. Epochs have as many steps as without
      this key. Under an asynchronous exchange a slow rank takes fewer of them, so its samples count less. Therefore
      `exchange.name: auto` chooses no such exchange.
    - Only the training batches are divided. Validation and test samples, the statistics of `normalize`, and the
      fixed batches on which methods score a model are those of a run without this key. Where a rank recomputes
      BatchNorm's statistics or binarizes a model on training batches, it takes them from its share.
    - It does not work with streams, `text`, `tokens`, `exchange.balance` or `compute.fault_tolerance: shrink`.
      A run cannot resume on another number of training ranks.
    - `submit` calls neither a data function nor a partition's function. So only the run's start, or
      `submit --rehearse`, shows that one returns a stream, samples without classes, or too small a share.

    If a custom data function has a parameter `partition`, it gets this key instead. To use both, put the function's
    into `options`.
    """
    continue_order: Flag = False
    """With `model.weights` from a run or its export, continue the order of the samples where that training ended, so
    that the samples which it has not seen come first. The default is then true. This holds through a chain of runs,
    and for another batch size or number of ranks. It needs the same `seed`, the same samples in each split, and the
    same shares of any `partition`: otherwise the run begins its own order. A run with `epochs` begins with the next
    whole pass. false: begin at the start of the order, and so with that training's first batches."""
    placement: Literal["auto", "device", "host"] = "auto"
    """Where samples are kept: on the `device`, or on the `host` with prefetching. `auto`: on the device if they take at
    most a quarter of its free memory. On a CPU, large arrays and texts stay in their files unless this is `device`."""
    prefetch: Count = 2
    """Number of batches prepared ahead of the step, if samples are kept on the host or read on demand. Tokens, texts
    and arrays that stay in their files are read at least 256 samples or 8 MiB ahead. If reads wait for the storage,
    a rank overlaps them with 32 more threads. It also does so for the images that each of its `threads` decodes."""

    @property
    def facts(self) -> DataFacts:
        """What other code asks in place of testing for a class. A section with a `name` must define it."""
        raise NotImplementedError

    @property
    def carries_state(self) -> bool:
        """Whether each batch continues the one before."""
        return False

    @property
    def user_functions(self) -> dict[str, str]:
        """The user's functions that work on samples, by their dotted keys."""
        return {}

    def without_carry(self) -> Self:
        """Return the section for batches that are independent of each other."""
        return self

    def __init_subclass__(cls) -> None:
        if "name" in get_annotations(cls, format=Format.FORWARDREF) and cls.facts is DataSection.facts:
            raise TypeError(f"{cls.__name__} lacks the property `facts`, a DataFacts of {', '.join(DataFacts._fields)}")


def image_facts(
    user_files: Mapping[str, str], test_fraction: float | None = None, *, excludes_overlap: bool = False
) -> DataFacts:
    """Return the facts of images with one class each."""
    return DataFacts("images", "classification", user_files, None, test_fraction, excludes_overlap)


def as_text(value: Any) -> Any:
    """Return a number as text: that of a column without a name, or one that stands for a missing cell."""
    return str(value) if isinstance(value, int | float) and not isinstance(value, bool) else value


ColumnName = Annotated[Text, BeforeValidator(as_text)]
SeedOfTest = Annotated[Natural | None, IfNull(rule="the run's seed")]


def check_encoding(name: str) -> str:
    """Return the name of a text encoding. Raises ValueError if Python has none of that name."""
    try:
        "a".encode(name)
    except LookupError, ValueError:
        raise ValueError("write the name of one of Python's text encodings, such as utf-8, cp1252 or utf-16") from None
    return name


TextEncoding = Annotated[Text, BeforeValidator(as_text), AfterValidator(check_encoding)]


def _as_list(value: Any) -> Any:
    """Return a number as a list of one, and a tuple that was pasted from Python, "(0.5, 0.5, 0.5)", as a list."""
    if isinstance(value, str):
        try:
            return [float(word) for word in value.strip("()[] ").replace(",", " ").split()]
        except ValueError:
            raise ValueError("write a number, or a list such as [0.5, 0.5, 0.5]") from None
    return [value] if isinstance(value, int | float) else value


Finite = Annotated[float, Strict(), Field(allow_inf_nan=False)]


@section
class MeanStd:
    """Mean and standard deviation of the inputs, as in torchvision's `Normalize`. Also written as `[mean, std]`."""

    mean: Annotated[tuple[Finite, ...], Field(min_length=1), BeforeValidator(_as_list)]
    """Subtracted from each channel: one number per channel, or one for all. Pixels range from 0 to 1, as in torchvision
    and timm. If any number of `mean` or `std` is above 1, they range from 0 to 255."""
    std: Annotated[tuple[Positive, ...], Field(min_length=1), BeforeValidator(_as_list)]
    """Each channel is then divided by this."""

    @model_validator(mode="before")
    @classmethod
    def _from_pair(cls, given: Any) -> Any:
        """Take [mean, std], the order of the arguments of `Normalize`."""
        return {"mean": given[0], "std": given[1]} if isinstance(given, list | tuple) and len(given) == 2 else given

    @model_validator(mode="after")
    def _check_lengths(self) -> Self:
        if len({len(self.mean), len(self.std)} - {1}) > 1:
            raise ValueError(f"mean has {len(self.mean)} numbers and std {len(self.std)}; give one for each channel")
        return self

    @property
    def above_one(self) -> bool:
        """Whether the numbers are for pixels as files have them, not for pixels from 0 to 1."""
        return max(*self.mean, *self.std) > 1


Normalize = Annotated[
    Annotated[Literal["imagenet", "channel", "none"], Tag("word")] | Annotated[MeanStd, Tag("numbers")],
    Discriminator(lambda value: "word" if isinstance(value, str | bool | None) else "numbers"),
]


def _check_move_channels(value: Any) -> Any:
    if not isinstance(value, bool | None) and value != "auto":
        raise ValueError("write true (the channels are stored last), false or auto")
    return value


MoveChannels = Annotated[Flag | Literal["auto"] | None, BeforeValidator(_check_move_channels)]


def _check_channel_axis(value: Any) -> Any:
    if type(value) is not int and value not in ("none", None):
        raise ValueError("write the number of a sample's axis, such as 0 for the first or -1 for the last, or none")
    return value


ChannelAxis = Annotated[
    int | Literal["none"] | None, BeforeValidator(_check_channel_axis), IfNull(rule="by the number of axes")
]

IMAGENET_MEAN_STD: Final = MeanStd(mean=(0.485, 0.456, 0.406), std=(0.229, 0.224, 0.225))
"""Mean and standard deviation of ImageNet's channels."""


def default_normalize(data: Any) -> Any:
    """Return the default of the field `normalize` for a kind of data; `channel` if it has none."""
    return next((each.default for each in fields(data) if each.name == "normalize"), "channel")


def used_normalize(data: Any) -> Any:
    """Return the `normalize` by which data are read. For null it is the default, which a model may replace later."""
    return getattr(data, "normalize", None) or default_normalize(data)


def channel_problems(numbers: MeanStd, channels: int, *, pixels: bool) -> Iterator[str]:
    """Yield what is wrong with the numbers for samples of some channels, which may be pixels."""
    if (count := max(len(numbers.mean), len(numbers.std))) not in {1, channels}:
        each = f", or {channels} each" if channels > 1 else ""
        yield (
            f"data.normalize: has numbers for {count} channels, but the samples have {channels}; give one number "
            f"for mean and one for std{each}"
        )
    if pixels and numbers.above_one and any(0 < number < 1 for number in (*numbers.mean, *numbers.std)):
        yield (
            f"data.normalize: got mean {list(numbers.mean)} and std {list(numbers.std)}; give all numbers for pixels "
            f"from 0 to 1, or all for pixels from 0 to 255"
        )
