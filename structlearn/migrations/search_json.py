"""The ``search.json`` of TPE. Without `follows_answer`, scripts count with last values, whatever their monitor says."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any


def upgrade_search(values: Mapping[str, Any], read_result: Callable[[str], Sequence[Any]]) -> dict[str, Any]:
    """Return the file's object with results that follow `monitor.answer`.

    Args:
        values: the stored object.
        read_result: returns a run's state, epoch and score from its folder.
    """
    results = dict(values["results"])
    if values["script"] and "follows_answer" not in values:
        for run, (state, *_) in results.items():
            if state == "done":
                results[run] = read_result(run)
    return {**values, "results": results}
