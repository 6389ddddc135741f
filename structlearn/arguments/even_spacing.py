"""Choose a few of many files or samples. Stored checksums depend on this choice."""

from collections.abc import Sequence


def evenly_spaced[T](items: Sequence[T], count: int) -> list[T]:
    """Return at most `count` items, with the first and the last."""
    if len(items) <= count:
        return list(items)
    return [items[number * (len(items) - 1) // max(1, count - 1)] for number in range(count)]
