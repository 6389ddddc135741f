"""Write a folder with ImageNet's layout and 1,000 classes of real images, as PNG files.

    python experiments/methods/imagenet/stack_images.py FASHION_MNIST FOLDER

Three images of Fashion-MNIST are the channels of one, and their classes are the digits of its class. `train` is made of
that data set's training images, and `val` of its test images.
"""

import argparse
import gzip
from pathlib import Path

import numpy as np
from PIL import Image

SPLITS = {"train": ("train", 60), "val": ("t10k", 5)}
"""For each split, the prefix of Fashion-MNIST's files, and the number of images in a class."""
CLASSES = 1000


def read_idx(path: Path, header_bytes: int) -> np.ndarray:
    return np.frombuffer(gzip.decompress(path.read_bytes()), np.uint8, offset=header_bytes)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("fashion_mnist", type=Path)
    parser.add_argument("folder", type=Path)
    given = parser.parse_args()
    generator = np.random.default_rng(0)
    for split, (prefix, count) in SPLITS.items():
        images = read_idx(given.fashion_mnist / f"{prefix}-images-idx3-ubyte.gz", 16).reshape(-1, 28, 28)
        labels = read_idx(given.fashion_mnist / f"{prefix}-labels-idx1-ubyte.gz", 8)
        by_digit = {str(digit): images[labels == digit] for digit in range(10)}
        for label in range(CLASSES):
            name = f"n{label:08}"
            folder = given.folder / split / name
            folder.mkdir(parents=True)
            channels = [generator.choice(by_digit[digit], count, replace=False) for digit in f"{label:03}"]
            for number, pixels in enumerate(np.stack(channels, axis=-1)):
                Image.fromarray(pixels).save(folder / f"{name}_{number}.png")


if __name__ == "__main__":
    main()
