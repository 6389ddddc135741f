"""Scores of the best constant answer, the same for every sample: a network that knows nothing gets no better ones."""

from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor


def of_classes(targets: npt.NDArray[np.int64]) -> dict[str, Any]:
    """Return the number of targets, the share of the most frequent class, and the entropy of the classes in nats.

    Targets that are ignored, the negative ones, do not count.
    """
    counts = np.bincount(targets[targets >= 0])
    samples = int(counts.sum())
    shares = counts[counts > 0] / samples
    entropy = float(-(shares * np.log(shares)).sum())
    return {"samples": samples, "accuracy": float(shares.max(initial=0)), "loss": entropy}


def of_numbers(targets: Tensor, training: Tensor) -> dict[str, Any]:
    """Return the number of samples, and the mean squared distance of targets from the mean of the training targets."""
    distances = (targets - training.mean(0)).square_()
    return {"samples": len(targets), "loss": distances.mean(dtype=torch.float64).item()}
