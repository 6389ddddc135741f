"""64-bit hashes of samples' inputs, by which a sample is recognized in another run."""

from typing import Final

import numpy as np
import numpy.typing as npt
from torch import Tensor

Keys = npt.NDArray[np.uint64]

CHANCE_SHARE: Final = 0.05
"""Up to this share of a held-out part may have the keys of training samples, as in many published splits."""
_BLOCK: Final = 1 << 17  # values that fit into a CPU's cache


def hash_rows(inputs: Tensor) -> Keys:
    """Return a multilinear hash of each sample's values, whatever their dtype and shape."""
    rows = inputs.reshape(len(inputs), -1)
    factors = splitmix64(np.arange(rows.shape[1], dtype=np.uint64)) | np.uint64(1)
    keys = np.empty(len(rows), np.uint64)
    step = max(1, _BLOCK // rows.shape[1])
    for start in range(0, len(rows), step):
        words = (rows[start : start + step].float() + 0.0).numpy().view(np.uint32)  # -0.0 becomes 0.0
        words ^= words >> 16  # small integers differ only in their high bits
        keys[start : start + step] = np.einsum("ij,j->i", words, factors)
    return keys


def splitmix64(values: Keys) -> Keys:
    """Apply SplitMix64 (Steele and others 2014). Keys are stored, so they must not depend on a library's generator."""
    values = (values + np.uint64(1)) * np.uint64(0x9E3779B97F4A7C15)
    values = (values ^ (values >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    values = (values ^ (values >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return values ^ (values >> np.uint64(31))
