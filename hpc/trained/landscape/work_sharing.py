"""Divide the work on a landscape among the ranks.

Rank 0 alone trains a curved path between two runs, so that the path does not depend on the number of ranks.

Points are distributed in rounds of equal duration: a rank that is twice as fast measures twice as many.
After each round all ranks exchange their scores, and rank 0 writes them. There is no coordinator, and no file records
which rank had which point, so any number of ranks can resume. A rank idles for less than one point per round.
"""

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import safetensors.torch
import torch
from safetensors import SafetensorError

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.runtime.path_checks import path_exists
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained.landscape.point_evaluator import InterruptedPointError, PointEvaluator
from structlearn.hpc.trained.landscape.result_file import LandscapeResult, Point
from structlearn.landscape import Bend

BEND_FILE: Final = "bend.safetensors"
SYNC_INTERVAL_S, SAVE_INTERVAL_S = 0.5, 30.0
"""Seconds between meetings with the ranks that wait, and between files. SIGKILL loses the steps since the last file."""
MIN_ROUND_S, MAX_ROUND_S = 1.0, 60.0
"""Bounds of a round's length. SIGKILL loses one round."""
POINTS_PER_ROUND: Final = 10
"""Points of the slowest rank in a round, within these bounds."""


def train_path(
    evaluator: PointEvaluator, folder: Path, notify: Callable[[str], None], comm: Communicator, stop: StopRequest
) -> bool:
    """Train or resume the path and broadcast it to all ranks; return False if stopped first. Collective.

    Raises:
        RunError: the path's file is damaged, or training diverges.
    """
    bend, path = evaluator.bend, folder / BEND_FILE
    assert bend is not None
    if comm.rank == 0 and path_exists(path):
        _load_path(bend, path)
    batches = evaluator.training_batches(bend.made) if comm.rank == 0 and bend.made < bend.steps else None
    made, stopped, saved = 0, False, time.monotonic()
    while made < bend.steps and not stopped:
        until = time.monotonic() + SYNC_INTERVAL_S
        while batches and bend.made < bend.steps and not stop.requested and time.monotonic() < until:
            try:
                bend.step(*next(batches))
            except ValueError as error:
                raise RunError(f"--bend: {error}") from None
        steps, stops = zip(*comm.all_gather([bend.made, stop.requested], "train the path"), strict=True)
        made, stopped = steps[0], any(stops)
        if batches and (stopped or made == bend.steps or time.monotonic() - saved >= SAVE_INTERVAL_S):
            state = {name: values.cpu().contiguous() for name, values in bend.state_dict().items()}
            write_atomically(path, safetensors.torch.save(state))
            saved = time.monotonic()
            notify(f"the path is trained for {made:,} of {bend.steps:,} steps")
    if stopped:
        return False
    bend.made = made
    for values in bend.state_dict().values():
        sent = values.cpu().contiguous()
        comm.broadcast_(sent.view(-1).view(torch.uint8), "send the path")
        values.copy_(sent)
    return True


def _load_path(bend: Bend, path: Path) -> None:
    try:
        bend.load_state_dict(safetensors.torch.load(path.read_bytes()))
    except (SafetensorError, KeyError, RuntimeError) as error:
        raise RunError(f"{path}: cannot be read ({error}); remove it, and the path is trained again") from None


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
