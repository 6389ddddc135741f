"""Scores of the best constant prediction: the baseline that a model which has learned nothing cannot beat."""

from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor


def majority_class_scores(targets: npt.NDArray[np.int64]) -> dict[str, Any]:
    """Return the number of targets, the frequency of the most common class, and the class entropy in nats.

    Ignored (negative) targets do not count.
    """
    counts = np.bincount(targets[targets >= 0])
    samples = int(counts.sum())
    shares = counts[counts > 0] / samples
    entropy = float(-(shares * np.log(shares)).sum())
    return {"samples": samples, "accuracy": float(shares.max(initial=0)), "loss": entropy}


def mean_predictor_scores(targets: Tensor, training: Tensor) -> dict[str, Any]:
    """Return the number of samples, and the mean squared error of predicting the mean of the training targets."""
    distances = (targets - training.mean(0)).square_()
    return {"samples": len(targets), "loss": distances.mean(dtype=torch.float64).item()}
