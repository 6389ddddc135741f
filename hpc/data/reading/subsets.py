"""Datasets that select the samples of another."""

from typing import Any


def is_subset(dataset: Any) -> bool:
    """Return whether a dataset is torch's Subset, or like one."""
    return hasattr(dataset, "dataset") and hasattr(dataset, "indices")
