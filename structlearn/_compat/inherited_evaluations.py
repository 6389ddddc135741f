"""Version 0.5.0 did not record whether a shared beginning has given a run other evaluations than its own."""

import math
from collections.abc import Sequence
from itertools import pairwise


def has_uneven_evaluations(steps: Sequence[int], losses: Sequence[float]) -> bool:
    """Return whether the scored rows of /epochs lack the one interval of a run that has trained alone."""
    scored = [step for step, loss in zip(steps, losses, strict=True) if not math.isnan(loss)]
    intervals = [later - earlier for earlier, later in pairwise([0, *scored])]
    return any(interval != max(intervals) for interval in intervals[:-1])  # the last one may be shorter
