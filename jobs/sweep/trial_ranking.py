"""The states of runs and trials in all searches, and the one function that ranks trials."""

import math
from collections.abc import Callable, Mapping
from typing import Literal, TypeVar

State = Literal["open", "paused", "done", "diverged", "unread", "failed", "cancelled", "interrupted"]
"""How far a run or a trial is. The files of searches store these words.

| state | meaning |
|---|---|
| `open` | It has yet to train. |
| `paused` | It is at a rung. |
| `done` | It has trained to its end. |
| `diverged` | It is done or paused, but has no finite score. |
| `unread` | It is done or paused, but its record cannot be read just now. That must decide nothing. |
| `failed` | No job will restart it. |
| `cancelled` | The user has given it up by its id. |
| `interrupted` | It was cancelled together with others, or its folder is gone. |
"""
_Trial = TypeVar("_Trial")


def best_trial(scores: Mapping[_Trial, float], tie_break: Callable[[_Trial], float], tolerance: float = 0.0) -> _Trial:
    """Return the trial with the lowest score, then with the lowest `tie_break`, and of equal ones the first.

    Scores are equal within the relative `tolerance`. Only trials that tie are passed to `tie_break`.
    """
    best = min(scores.values())
    tied = [trial for trial, score in scores.items() if math.isclose(score, best, rel_tol=tolerance)]
    return tied[0] if len(tied) == 1 else min(tied, key=tie_break)
