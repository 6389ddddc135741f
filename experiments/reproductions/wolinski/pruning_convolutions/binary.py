"""Write CIFAR-10 from image files in its published binary form, which a run holds in memory.

    python experiments/reproductions/wolinski/pruning_convolutions/binary.py IMAGES $STRUCTLEARN_DATA/cifar10

IMAGES has the folders ``train/CLASS`` and ``test/CLASS``. With the published files this script is not needed.
"""

import argparse
import sys
from pathlib import Path

import numpy as np
from PIL import Image

CLASSES = ("airplane", "automobile", "bird", "cat", "deer", "dog", "frog", "horse", "ship", "truck")


def records(folder: Path) -> np.ndarray:
    """Return a row of bytes for each image: its class, then its red, green and blue planes."""
    rows = []
    for label, name in enumerate(CLASSES):
        if not (files := sorted((folder / name).glob("[!.]*"))):
            sys.exit(f"{folder / name}: no images; give the folder that holds train/CLASS and test/CLASS")
        for file in files:
            with Image.open(file) as image:
                if image.size != (32, 32):
                    sys.exit(f"{file}: {image.width} x {image.height} pixels, but CIFAR-10 has 32 x 32")
                rows.append(np.append(np.uint8(label), np.asarray(image.convert("RGB")).transpose(2, 0, 1)))
    return np.stack(rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("images", type=Path)
    parser.add_argument("out", type=Path)
    given = parser.parse_args()
    if given.out.exists():
        sys.exit(f"{given.out} exists, and may hold the published files; give a new folder")
    train, test = records(given.images / "train"), records(given.images / "test")
    given.out.mkdir(parents=True)
    for number, part in enumerate(np.array_split(train, 5), start=1):
        part.tofile(given.out / f"data_batch_{number}.bin")
    test.tofile(given.out / "test_batch.bin")
    (given.out / "batches.meta.txt").write_text("\n".join(CLASSES) + "\n", encoding="ascii")


if __name__ == "__main__":
    main()
