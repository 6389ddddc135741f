"""Datasets that select the samples of another.

:func:`is_subset` serves to find what a dataset declares, such as its classes. Reading bypasses only torch's own class,
since a subclass may change the samples. Pairs are hashed by their index behind any subclass: stored runs rely on it.
"""

from typing import Any


def is_subset(dataset: Any) -> bool:
    """Return whether a dataset is torch's Subset, or like one."""
    return hasattr(dataset, "dataset") and hasattr(dataset, "indices")
