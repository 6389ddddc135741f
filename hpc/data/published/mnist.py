"""IDX, the format of MNIST and Fashion-MNIST, gzipped or not.

A big-endian 32-bit magic number (its third byte the type, its fourth the number of axes), one 32-bit length
for each axis, then the values. Source: http://yann.lecun.com/exdb/mnist, "The IDX file format".
"""

import gzip
import math
import struct
import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import torch
from torch import Tensor

from structlearn.hpc.data.dataset import RawDataset, TensorSamples
from structlearn.hpc.runtime.errors import RunError

LABELS: Final = {
    "mnist": tuple("0123456789"),
    "fashion-mnist": (
        "T-shirt/top",
        "Trouser",
        "Pullover",
        "Dress",
        "Coat",
        "Sandal",
        "Shirt",
        "Sneaker",
        "Bag",
        "Ankle boot",
    ),
}


def read_mnist(name: str, files: Mapping[str, Path]) -> RawDataset:
    """Read a dataset in MNIST's format: images uint8 (N, 1, H, W), classes int64 (N,).

    Args:
        name: ``mnist`` or ``fashion-mnist``.
        files: the path of each of the dataset's files, by its role.

    Raises:
        RunError: a file is damaged or has an unexpected format.
    """
    train, test = _read_part(files, "train"), _read_part(files, "test")
    ours, theirs = tuple(train.inputs.shape[2:]), tuple(test.inputs.shape[2:])
    if ours != theirs:
        raise RunError(
            f"{files['test_images']}: images of {theirs} pixels, but those of {files['train_images']} have "
            f"{ours}; get all files from the same source"
        )
    return RawDataset(train, None, test, LABELS[name])


def _read_part(files: Mapping[str, Path], part: str) -> TensorSamples:
    images = read_idx(files[f"{part}_images"], axes=3)
    path = files[f"{part}_labels"]
    labels = read_idx(path, axes=1)
    if len(images) != len(labels):
        raise RunError(
            f"{path}: {len(labels)} labels, but {files[f'{part}_images']} holds {len(images)} images; "
            f"get both files from the same source"
        )
    if len(labels) == 0:
        raise RunError(f"{path}: no samples at all; download it again")
    if labels.max() > 9:
        raise RunError(f"{path}: label {int(labels.max())}, but labels go from 0 to 9; download it again")
    return TensorSamples(images.unsqueeze(1), labels.long())


def read_idx(path: Path, axes: int) -> Tensor:
    """Read the unsigned bytes of an IDX file as a uint8 tensor with this number of axes.

    Raises:
        RunError: the file is truncated, too long, or not an IDX file of bytes with this number of axes.
    """
    data = _read_bytes(path)
    start, expected = 4 * (1 + axes), 0x0800 + axes
    if len(data) < start:
        raise RunError(f"{path}: {len(data)} bytes, but an IDX header takes {start}; download it again")
    magic, *shape = struct.unpack(f">{1 + axes}I", data[:start])
    if magic != expected:
        raise RunError(
            f"{path}: magic number {magic:#010x}, but {expected:#010x} is expected (IDX, unsigned bytes, "
            f"{axes} axes); this is another file: check its name, or download it again"
        )
    if len(data) - start != math.prod(shape):
        raise RunError(
            f"{path}: {len(data) - start} bytes of values, but its header says {' x '.join(map(str, shape))} "
            f"= {math.prod(shape)}; download it again"
        )
    if math.prod(shape) == 0:
        return torch.zeros(shape, dtype=torch.uint8)
    return torch.frombuffer(data, dtype=torch.uint8, offset=start).view(*shape)


def _read_bytes(path: Path) -> bytearray:
    """Return a file's bytes, decompressed if they start with gzip's magic number, whatever the file is called."""
    data = path.read_bytes()
    if data[:2] != b"\x1f\x8b":
        return bytearray(data)
    try:
        return bytearray(gzip.decompress(data))
    except (EOFError, gzip.BadGzipFile, zlib.error) as error:
        raise RunError(f"{path}: truncated or damaged gzip ({error}); download it again") from error
