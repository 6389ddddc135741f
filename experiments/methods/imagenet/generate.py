"""Write a folder with ImageNet's layout and counts: 1,281,167 and 50,000 small JPEG files in 1,000 classes.

    python experiments/methods/imagenet/generate.py FOLDER

An image is its class's pattern plus noise, so no two are equal. The files take 5.5 GB in blocks of 4 kB.
"""

import argparse
from pathlib import Path

import numpy as np
from PIL import Image

COUNTS = {"train": 1_281_167, "val": 50_000}
CLASSES = 1000
SHAPE = (16, 16, 3)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    root = parser.parse_args().folder
    generator = np.random.default_rng(0)
    for label in range(CLASSES):
        name = f"n{label:08}"
        pattern = generator.integers(0, 192, SHAPE, dtype=np.uint8)
        for split, total in COUNTS.items():
            folder = root / split / name
            folder.mkdir(parents=True)
            count = len(range(label, total, CLASSES))
            images = pattern + generator.integers(0, 64, (count, *SHAPE), dtype=np.uint8)
            for number, pixels in enumerate(images):
                Image.fromarray(pixels).save(f"{folder}/{name}_{number}.JPEG", "JPEG")


if __name__ == "__main__":
    main()
