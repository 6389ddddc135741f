"""A user's program that writes token ids. They are enough for a large corpus, so they are not stored."""

from pathlib import Path

import numpy as np

ids = (np.arange(1009) ** 2 % 13).astype(np.uint8)
Path("corpus").mkdir()
np.tile(ids, 67_000).tofile("corpus/train.bin")
ids.tofile("corpus/val.bin")
