"""Read the number of samples and the image size from the headers of a data set's files.

This is fast enough for a login node: neither pixels nor rows are read (a text's characters are counted). Numbers that
the headers do not give stay unknown. So do those of a file that looks damaged: its reader in ``structlearn.hpc.data``
reports the damage.
"""

import gzip
import math
import struct
import zipfile
import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.config.data_files.channel_axis import channels_first_shape, moves_channels
from structlearn.hpc.config.data_files.plain_text import check_text, codec_name
from structlearn.hpc.config.data_files.token_shards import shards_by_split
from structlearn.hpc.config.sections.data import DataConfig, Digits, ImageFiles, MnistM, Tabular, TextFiles, TokenFiles
from structlearn.hpc.config.sections.data_images import ImageFolders

_CIFAR_RECORD: Final = {"cifar10": 1 + 3072, "cifar100": 2 + 3072}
"""Bytes of a sample: its labels, and 3 x 32 x 32 pixels."""


@dataclass(frozen=True)
class DatasetMetadata:
    """The sizes of a data set that are known before it is loaded.

    Attributes:
        samples: numbers of published training, validation and test samples, or None if unknown. A count of None means
            that the split has to be held out.
        image: height and width of the images; None if unknown or if the samples are not images.
    """

    samples: tuple[int, int | None, int | None] | None = None
    image: tuple[int, int] | None = None


class _UnknownSize(Exception):  # noqa: N818 - not an error for the user
    """Raised when a file's header does not give the expected numbers."""


def read_dataset_metadata(config: DataConfig, files: Mapping[str, Path]) -> DatasetMetadata:  # noqa: PLR0911
    """Return the sizes of a data set, given the files that ``locate_data_files`` has found.

    Raises:
        ConfigError: a file's content is not of the kind or the encoding that the section names.
    """
    try:
        match config:
            case Digits():
                return DatasetMetadata((1797, None, None), (8, 8))
            case ImageFolders():  # to count files takes as long as the run's own start
                return DatasetMetadata(image=(config.size, config.size))
            case TextFiles() | TokenFiles():
                return _window_metadata(config, files)
            case Tabular():
                shapes = {part: _npz_shape(path) for part, path in files.items()}
                rows = {part: shape[0] for part, shape in shapes.items()}
                main = "all" if "all" in rows else "train"
                sample = shapes[main][1:]
                if moves_channels(sample, config.move_channels):
                    sample = channels_first_shape(sample)
                image = sample[1:] if len(sample) == 3 else None
                return DatasetMetadata(_nonempty_counts(rows[main], rows.get("valid"), rows.get("test")), image)
            case ImageFiles() | MnistM():
                return _image_metadata(config.name, files)
            case _:  # the sizes are checked when the data are loaded
                return DatasetMetadata()
    except _UnknownSize, OSError, EOFError, ValueError, LookupError, struct.error, zlib.error, zipfile.BadZipFile:
        return DatasetMetadata()


def split_sequences(sizes: Mapping[str, int]) -> dict[str, tuple[str, range]]:
    """Return the file of each split and its positions there, given the characters or tokens in each file.

    Without a validation file, each missing split is a twentieth at the end of the training file.
    """
    spans = {name: (name, range(size)) for name, size in sizes.items()}
    if "valid" in sizes:
        return spans
    name, whole = spans.pop("all" if "all" in sizes else "train")
    valid, test = (len(whole) * twentieths // 20 for twentieths in ((19, 20) if "test" in sizes else (18, 19)))
    return {"train": (name, whole[:valid]), "valid": (name, whole[valid:test]), "test": (name, whole[test:]), **spans}


def _window_metadata(config: TextFiles | TokenFiles, files: Mapping[str, Path]) -> DatasetMetadata:
    if isinstance(config, TokenFiles):
        from structlearn.hpc.config.data_files.token_files import read_token_layout

        shards = shards_by_split(files)
        sizes = {name: sum(read_token_layout(path, config.dtype).tokens for path in shards[name]) for name in shards}
    else:
        sizes = {name: _count_characters(path, config.encoding) for name, path in files.items()}
    counts = {part: (len(span) - 1) // config.length for part, (_, span) in split_sequences(sizes).items()}
    train, valid, test = _nonempty_counts(counts["train"], counts["valid"], counts.get("test"))
    return DatasetMetadata((train, valid, test or 0))


def _image_metadata(name: str, files: Mapping[str, Path]) -> DatasetMetadata:
    match name:
        case "mnist" | "mnist-m" | "fashion-mnist":
            train, height, width = _idx_split_shape(files, "train")
            return DatasetMetadata(_nonempty_counts(train, None, _idx_split_shape(files, "test")[0]), (height, width))
        case "svhn":
            return DatasetMetadata(
                _nonempty_counts(_count_mat_images(files["train"]), None, _count_mat_images(files["test"])), (32, 32)
            )
        case _:
            counts = {key: _count_cifar_records(path, name) for key, path in files.items() if key != "labels"}
            test = counts.pop("test_batch" if name == "cifar10" else "test")
            return DatasetMetadata(_nonempty_counts(sum(counts.values()), None, test), (32, 32))


def _nonempty_counts(train: int, valid: int | None, test: int | None) -> tuple[int, int | None, int | None]:
    """Return the counts. Raise _UnknownSize if a split is empty: its reader reports that."""
    if any(count is not None and count < 1 for count in (train, valid, test)):
        raise _UnknownSize
    return train, valid, test


def _idx_split_shape(files: Mapping[str, Path], part: str) -> tuple[int, int, int]:
    """Return number, height and width of the images, if there are as many labels."""
    count, height, width = _idx_shape(files[f"{part}_images"], 3)
    if _idx_shape(files[f"{part}_labels"], 1) != (count,):
        raise _UnknownSize
    return count, height, width


def _idx_shape(path: Path, axes: int) -> tuple[int, ...]:
    """Return the lengths of the axes from an IDX file's header, if they agree with the size of its unpacked content."""
    start = 4 * (1 + axes)
    with path.open("rb") as file:
        packed = file.read(2) == b"\x1f\x8b"
        size = path.stat().st_size
        if packed:  # gzip puts the unpacked size, modulo 2^32, at the end
            file.seek(-4, 2)
            (size,) = struct.unpack("<I", file.read())
        file.seek(0)
        head = gzip.GzipFile(fileobj=file).read(start) if packed else file.read(start)
    magic, *shape = struct.unpack(f">{1 + axes}I", head)
    if magic != 0x0800 + axes or (start + math.prod(shape)) % 2**32 != size % 2**32:
        raise _UnknownSize
    return tuple(shape)


def _count_cifar_records(path: Path, name: str) -> int:
    """Return the number of samples in one of CIFAR's files."""
    samples, rest = divmod(path.stat().st_size, _CIFAR_RECORD[name])
    if rest or not samples:
        raise _UnknownSize
    return samples


def _count_mat_images(path: Path) -> int:
    """Return the number of images in a MATLAB file."""
    try:
        from scipy.io import whosmat
        from scipy.io.matlab import MatReadError
    except ImportError as error:  # a login node may lack scipy
        raise _UnknownSize from error
    try:
        shapes: dict[str, tuple[int, ...]] = {name: shape for name, shape, _ in whosmat(path)}
    except (MatReadError, NotImplementedError, TypeError) as error:
        raise _UnknownSize from error
    if shapes["X"][:3] != (32, 32, 3) or shapes["X"][3] != math.prod(shapes["y"]):
        raise _UnknownSize
    return shapes["X"][3]


def _count_characters(path: Path, encoding: str) -> int:
    """Count the characters of a text as its reader does."""
    with path.open("rb") as raw:
        check_text(path, raw, encoding)
    with path.open(encoding=codec_name(encoding)) as file:
        return sum(map(len, iter(lambda: file.read(1 << 20), "")))


def _npz_shape(path: Path) -> Any:
    """Return the shape of an npz file's array x. A csv file's rows are known only after reading it all."""
    if path.suffix.lower() != ".npz":
        raise _UnknownSize
    from numpy.lib import format as npy

    with zipfile.ZipFile(path) as archive, archive.open("x.npy") as file:
        head: Any = npy.read_array_header_1_0 if npy.read_magic(file) == (1, 0) else npy.read_array_header_2_0
        shape, _, kind = head(file)
    if len(shape) < 2 or kind.hasobject:
        raise _UnknownSize
    return shape
