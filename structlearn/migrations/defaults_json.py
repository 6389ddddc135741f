"""A sweep's ``defaults.json``. The first sweeps had none, so only the names of their runs' folders tell their set."""

from collections.abc import Callable, Sequence
from typing import NamedTuple


class InferredDefaults(NamedTuple):
    """The sets of defaults under which a sweep's runs have their folders.

    Attributes:
        best: the set that explains most folders. New runs get it.
        explains_all: whether it explains every folder.
        runs: for each run, its set and its position among the runs under that set.
    """

    best: int
    explains_all: bool
    runs: list[tuple[int, int]]


def infer_defaults(
    list_runs: Callable[[int], Sequence[tuple[str, str]]], folders: set[str], latest: int
) -> InferredDefaults:
    """Give each run of a sweep's file the set under which it already has a folder.

    Args:
        list_runs: returns the id and the label of each run under a set; nothing if the file is invalid under it.
        folders: the names of the sweep's run folders.
        latest: the number of today's set.
    """
    candidates = {latest: list_runs(latest)}
    if any(run not in folders for run, _ in candidates[latest]):
        candidates |= {number: list_runs(number) for number in range(latest - 1, 0, -1)}
    explained = {number: folders.intersection(run for run, _ in runs) for number, runs in candidates.items()}
    best = max(explained, key=lambda number: len(explained[number]))
    unexplained = folders - explained[best]
    others = {}
    for number in sorted(candidates):
        for position, (run, label) in enumerate(candidates[number]):
            if run in unexplained:
                others[label] = number, position
    runs = []
    for position, (run, label) in enumerate(candidates[best]):
        runs.append(others[label] if run not in folders and label in others else (best, position))
    return InferredDefaults(best, not unexplained, runs)
