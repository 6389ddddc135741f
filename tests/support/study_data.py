"""Stand-ins for the data of the sources' studies: random values in the published formats."""

import gzip
import os
import struct

import numpy as np
import scipy.io
from PIL import Image
from safetensors.torch import save_file

from structlearn.models import resnet101

WIDTH = 0.125
"""The factor on the widths of the stand-in for the pretrained ResNet-101."""
SAMPLES = 100


def write_study_data(root, *, full_counts):
    """Write all data sets. With `full_counts`, MNIST, CIFAR and FineWeb are sparse files of their published lengths."""
    random = np.random.default_rng(0)
    for name in ("mnist", "cifar10", "cifar100", "svhn", "ptb", "backgrounds", "resnet101", "fineweb"):
        (root / name).mkdir(parents=True)
    _write_mnist(root / "mnist", random, 60_000 if full_counts else SAMPLES)
    (root / "fashion-mnist").symlink_to("mnist")
    _write_cifar(root, random, 10_000 if full_counts else SAMPLES)
    for part in ("train", "test"):
        arrays = {"X": _pixels(random, 32, 32, 3, 200), "y": np.arange(200).reshape(-1, 1) % 10 + 1}
        scipy.io.savemat(root / f"svhn/{part}_32x32.mat", arrays)
    for part in ("train", "valid", "test"):
        (root / f"ptb/ptb.{part}.txt").write_text("".join(random.choice(list("abcdefg \n"), 3000)))
    _write_photographs(root, random)
    _write_tables(root, random)
    (root / "shakespeare.txt").write_text("".join(random.choice(list("abcdefg \n"), 30_000)))
    np.random.default_rng(0).integers(50, size=30_000, dtype="<u2").tofile(root / "shakespeare_words.bin")
    _write_fineweb(root / "fineweb", 100_000_000 if full_counts else SAMPLES * 10)
    model = resnet101((3, 224, 224), 6, width=WIDTH, stem="imagenet")
    save_file(model.state_dict(), root / "resnet101/model.safetensors")


def _pixels(random, *shape):
    return random.integers(256, size=shape, dtype=np.uint8)


def _write_mnist(folder, random, count):
    for part in ("train", "t10k"):
        images = folder / f"{part}-images-idx3-ubyte"
        images.write_bytes(struct.pack(">4I", 0x803, count, 28, 28) + _pixels(random, SAMPLES, 784).tobytes())
        os.truncate(images, 16 + count * 784)
        labels = (np.arange(count) % 10).astype(np.uint8)
        (folder / f"{part}-labels-idx1-ubyte").write_bytes(struct.pack(">2I", 0x801, count) + labels.tobytes())


def _write_cifar(root, random, count):
    label_bytes = {f"cifar10/data_batch_{number}.bin": 1 for number in range(1, 6)}
    label_bytes |= {"cifar10/test_batch.bin": 1, "cifar100/train.bin": 2, "cifar100/test.bin": 2}
    for name, labels in label_bytes.items():
        records = _pixels(random, SAMPLES, labels + 3072)
        records[:, :labels] = np.arange(SAMPLES)[:, None] % 10
        records.tofile(root / name)
        os.truncate(root / name, count * records.shape[1])


def _write_fineweb(folder, count):
    """Write as few shards as the study asks for, with llm.c's header."""
    header = struct.pack("<256i", 20240520, 1, count, *[0] * 253)
    random = np.random.default_rng(0)
    for number in range(82):
        shard = folder / f"fineweb_{'train' if number else 'val'}_{number:06}.bin"
        shard.write_bytes(header + random.integers(50, size=SAMPLES * 10, dtype="<u2").tobytes())
        os.truncate(shard, len(header) + 2 * count)


def _write_photographs(root, random):
    folders = [root / f"imagenet/{part}/n{label:08}" for part in ("train", "val") for label in range(6)]
    for folder in (root / "backgrounds", *folders):
        folder.mkdir(parents=True, exist_ok=True)
        for number in range(1 if folder.parent.name == "val" else 4):
            Image.fromarray(_pixels(random, 48, 64, 3)).save(folder / f"{number}.JPEG")


def _write_tables(root, random):
    inputs, classes = random.normal(size=(200, 20)), np.arange(200) % 7 + 1
    for name in ("scm1d", "oes97"):
        np.savez(root / f"{name}.npz", x=inputs, y=inputs[:, :16])
    for name in ("gina_prior2", "gas-drift"):
        np.savez(root / f"{name}.npz", x=inputs, y=classes.astype(float))
    with gzip.open(root / "covtype.data.gz", "wt") as file:
        np.savetxt(file, np.column_stack([_pixels(random, 200, 54), classes]), fmt="%d", delimiter=",")
