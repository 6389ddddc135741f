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
    return class_count_scores(np.bincount(targets[targets >= 0]))


def class_count_scores(counts: npt.NDArray[np.int64]) -> dict[str, Any]:
    """Return the scores of :func:`majority_class_scores`, given the number of targets of each class."""
    samples = int(counts.sum())
    shares = counts[counts > 0] / samples
    entropy = float(-(shares * np.log(shares)).sum())
    return {"samples": samples, "accuracy": float(shares.max(initial=0)), "loss": entropy}


def label_frequency_scores(targets: Tensor) -> dict[str, Any]:
    """Return the number of multi-label targets (N, K), and the scores of predicting each label's frequency.

    The loss is the mean binary cross-entropy in nats. Ignored (negative) targets do not count.
    """
    counts, positive = (targets >= 0).sum(0), (targets > 0.5).sum(0)
    frequency = targets.clamp(min=0).sum(0, dtype=torch.float64) / counts.clamp(min=1)
    entropy = torch.special.entr(frequency) + torch.special.entr(1 - frequency)
    total = int(counts.sum())
    return {
        "samples": total,
        "accuracy": int(torch.maximum(positive, counts - positive).sum()) / max(total, 1),
        "loss": float((entropy * counts).sum()) / max(total, 1),
    }


def mean_predictor_scores(targets: Tensor, training: Tensor) -> dict[str, Any]:
    """Return the number of samples, and the mean squared error of predicting the mean of the training targets.

    Missing targets (nan) do not count. The squares are taken in float64, which holds them in any unit.
    """
    distances = (targets - training.nanmean(0)).double().square_()
    return {"samples": len(targets), "loss": distances.nanmean().nan_to_num().item()}
