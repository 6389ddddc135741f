"""Record where a rank is while it writes no heartbeat, so that a rank that times out can name the one that hangs."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Final

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.files.heartbeat import HEARTBEAT_EVERY_S, add_stack_sample, heartbeat_path, write_first_heartbeat
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.runtime.errors import RankTimeoutError, ReadTimeoutError, RunError
from structlearn.hpc.runtime.stack_activity import Activity, classify_stack, find_user_line, thread_stacks

SAMPLES_PER_DEADLINE: Final = 8
_READING_ACTIVITIES: Final = frozenset({Activity.DATA, Activity.BATCH, Activity.EVALUATION})


@contextmanager
def sampling_stack(run_dir: Path, comm: Communicator, deadline_s: float) -> Iterator[None]:
    """Write this rank's first heartbeat and, if there are other ranks, sample the calling thread's stack."""
    with (
        _first_heartbeat(run_dir, comm),
        _sampler_thread(run_dir, comm, deadline_s) if comm.size > 1 else nullcontext(),
    ):
        yield


@contextmanager
def _first_heartbeat(run_dir: Path, comm: Communicator) -> Iterator[None]:
    """Write the first heartbeat. A rejected start restores the previous one, which says how that attempt ended."""
    path = heartbeat_path(run_dir, comm.rank)
    earlier = path.read_bytes() if path.exists() else None
    write_first_heartbeat(run_dir, comm.rank, comm.size)
    try:
        yield
    except RankTimeoutError, ReadTimeoutError:
        raise  # the report of a timeout needs this heartbeat
    except RunError:
        with suppress(OSError, ValueError, RunError):
            if earlier and "step" not in json.loads(path.read_bytes()):
                write_atomically(path, earlier, durable=False)
        raise


@contextmanager
def _sampler_thread(run_dir: Path, comm: Communicator, deadline_s: float) -> Iterator[None]:
    done, watched = threading.Event(), threading.get_ident()
    interval_s = min(HEARTBEAT_EVERY_S, deadline_s / SAMPLES_PER_DEADLINE)

    def sample() -> None:
        while not done.wait(interval_s):
            add_stack_sample(run_dir, comm.rank, 2 * interval_s, lambda: _describe_thread(watched))

    thread = threading.Thread(target=sample, name="stack sampler", daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join(HEARTBEAT_EVERY_S)


def _describe_thread(watched: int) -> tuple[str, bool]:
    """Return what a thread is doing, and whether it is waiting for other ranks."""
    stacks = thread_stacks()
    main = stacks.pop(watched)
    # On a GPU, the gradients are exchanged in autograd's threads; samples are read in threads, too.
    if any(classify_stack(stack) is Activity.WAITING for stack in (main, *stacks.values())):
        return Activity.WAITING, True
    activity = classify_stack(main)
    return f"{activity}{find_user_line([main, *stacks.values()] if activity in _READING_ACTIVITIES else [main])}", False
