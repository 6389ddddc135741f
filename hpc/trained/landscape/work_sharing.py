"""Distribute points over ranks in rounds of equal duration: a rank that is twice as fast measures twice as many.

After each round all ranks exchange their scores, and rank 0 writes them. There is no coordinator, and no file records
which rank had which point, so any number of ranks can resume. A rank idles for less than one point per round.
"""

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained.landscape.point_evaluator import InterruptedPointError
from structlearn.hpc.trained.landscape.result_file import LandscapeResult, Point

MIN_ROUND_S, MAX_ROUND_S = 1.0, 60.0
"""Bounds of a round's length. SIGKILL loses one round."""
POINTS_PER_ROUND: Final = 10
"""Points of the slowest rank in a round, within these bounds."""


def measure_in_rounds(
    result: LandscapeResult,
    score: Callable[[Point], Sequence[float]],
    save: Callable[[], None],
    comm: Communicator,
    stop: StopRequest,
    deadline_s: float,
) -> bool:
    """Measure the missing points of a result; return False if stopped first. Collective.

    Args:
        result: the same on all ranks, before and after.
        score: returns loss and accuracy of a point.
        save: called on rank 0 after each round.
        comm: the ranks.
        stop: a request on any rank stops all.
        deadline_s: longest wait for another rank.
    """
    missing, length, stopped = result.missing(), 0.0, False
    while missing and not stopped:
        began, last = time.monotonic(), 0.0
        found: list[Sequence[float]] = []
        with suppress(InterruptedPointError):
            for point in missing[comm.rank :: comm.size]:
                if found and time.monotonic() + last > began + length:
                    break
                before = time.monotonic()
                found.append(score(point))
                last = time.monotonic() - before
        scores, times, stops = zip(*comm.all_gather([found, last, stop.requested], "share points"), strict=True)
        for rank, theirs in enumerate(scores):
            result.scores.update(zip(missing[rank :: comm.size], theirs, strict=False))
        missing, stopped = [point for point in missing if point not in result.scores], any(stops)
        shortest = MIN_ROUND_S * (1 + (len(result.scores) + len(missing)) // 10_000)  # a large file takes long to write
        length = min(max(POINTS_PER_ROUND * max(times), shortest), MAX_ROUND_S, deadline_s / 4)
        if comm.rank == 0:
            save()
    return not missing
