"""Train a curved path between two runs. Rank 0 trains alone, so the path does not depend on the number of ranks."""

import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import safetensors.torch
import torch
from safetensors import SafetensorError

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained.landscape.point_evaluator import PointEvaluator
from structlearn.landscape import Bend

BEND_FILE: Final = "bend.safetensors"
SYNC_INTERVAL_S, SAVE_INTERVAL_S = 0.5, 30.0
"""Seconds between meetings with the ranks that wait, and between files. SIGKILL loses the steps since the last file."""


def train_path(
    evaluator: PointEvaluator, folder: Path, notify: Callable[[str], None], comm: Communicator, stop: StopRequest
) -> bool:
    """Train or resume the path and broadcast it to all ranks; return False if stopped first. Collective.

    Raises:
        RunError: the path's file is damaged, or training diverges.
    """
    bend, path = evaluator.bend, folder / BEND_FILE
    assert bend is not None
    if comm.rank == 0 and path.exists():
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
