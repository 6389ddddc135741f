"""The states of runs and trials in all searches, and the one function that ranks trials."""

import math
from collections.abc import Callable, Iterator, Mapping
from itertools import groupby
from typing import Any, Literal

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

`read_progress` in ``search/results.py`` derives a run's state from its folder. `Objective.read_result` then reads the
score, which may turn `done` or `paused` into `diverged` or `unread`.

| from | event | to |
|---|---|---|
| `open` | It reaches a rung, or its end. | `paused`, `done` |
| `open` | It is preempted, or fails and will be restarted. | `open` |
| `open` | Its job gives up on it. | `failed` |
| `paused` | It is promoted, and resumes. | `open` |
| `open`, `paused`, `failed` | It is cancelled. | `cancelled`, `interrupted` |
| `failed`, `cancelled`, `interrupted` | It is retried. | `open`, or `paused` at a rung |
| `unread` | Its record can be read again. | `paused`, `done`, `diverged` |
| `done` | It loses its record. A search that has read its score keeps that. | `open` |

A trial may have a run for each of several seeds. `Cell.read_trial` combines their states for tuning, and `mean_result`
for TPE. Under halving a trial is one run, which also has a `Phase` (``search/halving/promotion.py``).
"""


def rank_trials[TrialT](
    scores: Mapping[TrialT, float],
    tie_break: Callable[[TrialT], Any],
    tolerance: float = 0.0,
    diverged: Mapping[TrialT, float] = {},
) -> Iterator[TrialT]:
    """Yield the trials by the share of their runs that have `diverged`, then by score, then by `tie_break`.

    The lowest comes first, and equal trials keep their order. A score within the relative `tolerance` of the lowest
    equals it. A trial is passed to `tie_break` only if it ties, and only when its turn has come.
    """
    lowest = min(scores.values(), default=0.0)
    places = {
        trial: (diverged.get(trial, 0.0), lowest if math.isclose(score, lowest, rel_tol=tolerance) else score)
        for trial, score in scores.items()
    }
    for _, group in groupby(sorted(places, key=places.__getitem__), key=places.__getitem__):
        tied = list(group)
        yield from tied if len(tied) == 1 else sorted(tied, key=tie_break)


def best_trial[TrialT](
    scores: Mapping[TrialT, float], tie_break: Callable[[TrialT], Any], tolerance: float = 0.0
) -> TrialT:
    """Return the first trial of :func:`rank_trials`."""
    return next(rank_trials(scores, tie_break, tolerance))
