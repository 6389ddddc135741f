"""A covering array: few combinations of choices, in which every pair of choices meets."""

import random
from collections import Counter
from collections.abc import Collection, Sequence
from itertools import combinations, product
from typing import Final

Pair = frozenset[str]
ATTEMPTS: Final = 30
"""Combinations that are drawn for each one that is taken."""


def covering(axes: Sequence[Sequence[str]], apart: Collection[Pair] = ()) -> list[list[str]]:
    """Return combinations of at most one choice an axis, so that any two choices of two axes are in one of them.

    It is greedy, and gives the same each time. An axis is left out where none of its choices would add a pair.

    Args:
        axes: the choices of each axis; no two have the same name.
        apart: pairs that must not meet.
    """
    draw = random.Random(0)
    wanted = {frozenset(pair) for two in combinations(axes, 2) for pair in product(*two)} - set(apart)
    found = []
    while wanted:
        missing = Counter(choice for pair in wanted for choice in pair)
        first = max(sorted(map(sorted, wanted)), key=lambda pair: sum(missing[each] for each in pair))
        drawn = (_filled(first, axes, wanted, apart, draw) for _ in range(ATTEMPTS))
        best = max(drawn, key=lambda row: len(_pairs(row) & wanted))
        wanted -= _pairs(best)
        found.append([choice for axis in axes for choice in axis if choice in best])
    return found


def _filled(
    row: list[str], axes: Sequence[Sequence[str]], wanted: set[Pair], apart: Collection[Pair], draw: random.Random
) -> list[str]:
    """Return a combination with more choices: of each axis, in random order, the one that adds most pairs."""
    for axis in draw.sample(axes, len(axes)):
        if set(axis).isdisjoint(row):
            longer = ([*row, choice] for choice in draw.sample(axis, len(axis)))
            allowed = [each for each in longer if _pairs(each).isdisjoint(apart)]
            row = max([row, *allowed], key=lambda each: len(_pairs(each) & wanted))
    return row


def _pairs(row: Sequence[str]) -> set[Pair]:
    return set(map(frozenset, combinations(row, 2)))
