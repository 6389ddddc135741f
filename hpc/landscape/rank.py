"""One rank of ``structlearn landscape``, from its start to its exit code. It imports torch after the ranks have met.

python -m structlearn.hpc.landscape.rank JSON     joins the ranks of a launcher; see :func:`program`
"""

import json
import os
import sys
import time
import traceback
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Final, TextIO

from structlearn.hpc.comm.alone import Alone
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.world import connect
from structlearn.hpc.config.fence import fenced
from structlearn.hpc.config.folder import LOCK
from structlearn.hpc.config.launcher import OUR_LAUNCHER
from structlearn.hpc.config.lease import Lease
from structlearn.hpc.config.training import Compute
from structlearn.hpc.errors import LOST, STOPPED, RunError
from structlearn.hpc.landscape.request import Request
from structlearn.hpc.landscape.result import FILE, Result
from structlearn.hpc.output import say, stream
from structlearn.hpc.process import set_up
from structlearn.hpc.resource_errors import explain_memory
from structlearn.hpc.signals import StopRequest, end_with_parent

PATIENCE_S = 5.0
"""Seconds that a killed command may take to release its folder."""
TELL_S: Final = 10.0
"""Seconds between lines on the progress."""


def take_part(request: Request, folder: Path, compute: Compute, stop: StopRequest, *, as_json: bool = False) -> int:
    """Measure a landscape on the ranks that this process belongs to. Collective over them.

    Args:
        request: the runs and options.
        folder: the result's. Only rank 0 uses it; a result that is there is completed.
        compute: device and deadline.
        stop: set by signals, also those that came before.
        as_json: keep standard output free.

    Returns:
        0 if the result is whole, 75 if it was stopped. An error ends all ranks at once; a rank that is alone raises it.
    """
    comm = connect(compute.deadline_s)
    try:
        whole = _measure(request, folder, compute, comm, stop, None if comm.rank else stream(as_json))
        comm.barrier("write the result")
    except Exception as error:
        if isinstance(comm, Alone):
            raise
        return _end_all(error, comm)
    comm.leave()
    return 0 if whole else STOPPED


def _measure(
    request: Request, folder: Path, compute: Compute, comm: Communicator, stop: StopRequest, out: TextIO | None
) -> bool:
    set_up("structlearn.hpc.landscape.subject")
    from structlearn.hpc.landscape import bending, rounds
    from structlearn.hpc.landscape.subject import Subject
    from structlearn.hpc.methods import device

    device.prepare(compute, comm)
    subject = Subject(request, device.choose(compute, comm), comm)
    result, told = subject.result, time.monotonic()
    inputs = comm.gather([result.inputs["weights"], result.inputs["data"]], "compare the runs")
    if others := [rank for rank, theirs in enumerate(inputs) if theirs != inputs[0]]:
        raise RunError(f"rank {others[0]} has read other weights or samples than rank 0; give all ranks the same files")

    def tell(text: str) -> None:
        say(f"{folder}: {text}", out)

    def keep() -> None:
        nonlocal told
        result.write(folder)
        if time.monotonic() - told >= TELL_S:
            told = time.monotonic()
            tell(f"{len(result.scores):,} of {len(result.points()):,} points")

    with ExitStack() as stack:
        if comm.rank == 0:
            stack.enter_context(_held(folder))
            if earlier := Result.read(folder):
                result.check_same(earlier, folder)
                result.axes, result.marks = earlier.axes, earlier.marks  # another device may round them differently
                if subject.bend is None or (folder / bending.FILE).exists() or not earlier.missing():
                    result.scores = earlier.scores  # a path that is trained again may be another
            else:
                (folder / bending.FILE).unlink(missing_ok=True)  # without a result, its origin is unknown
                result.write(folder)
        known = None if comm.rank else [result.axes, result.marks, list(result.scores.items())]
        result.axes, marks, done = comm.gather(known, "read the result")[0]
        result.marks, result.scores = list(map(tuple, marks)), {tuple(point): score for point, score in done}
        if not result.missing():
            return True
        tell(f"{len(result.missing()):,} points to measure, on {result.samples:,} samples and {comm.size} rank(s)")
        if subject.bend and not bending.train(subject, folder, tell, comm, stop):
            return False
        return rounds.share(result, partial(subject.score, stop=stop), keep, comm, stop, compute.deadline_s)


@contextmanager
def _held(folder: Path) -> Iterator[None]:
    """Lock the folder of a result. A process that was suspended and has lost it fails before its next write."""
    with ExitStack() as stack:
        try:
            folder.mkdir(parents=True, exist_ok=True)
            lease = stack.enter_context(Lease(folder / LOCK))
        except OSError as error:
            raise RunError(f"{folder}: cannot be written to ({error.strerror}); choose a folder with --out") from None
        if not lease.take(PATIENCE_S):
            raise RunError(f"{folder}: another command is measuring this landscape; wait for it, or end it")

        def check() -> None:
            if not lease.kept():
                raise RunError(f"{folder}: another command has taken over while this one was suspended; wait for it")

        for left in (*folder.glob(f".{FILE}.*.tmp"), *folder.glob(".bend.safetensors.*.tmp")):  # of a killed command
            left.unlink(missing_ok=True)
        with fenced(check):
            yield


def _end_all(error: Exception, comm: Communicator) -> int:
    """Report an error of this rank, and end all ranks."""
    code, message = 1, "".join(traceback.format_exception(error))
    error = explain_memory(error) or error
    if isinstance(error, RunError):
        code, message = error.exit_code, str(error)
    elif comm.lost(error):
        code, message = STOPPED, LOST
    elif isinstance(error, OSError):
        message = str(error)
    if comm.rank:
        time.sleep(2.0)  # an error of all ranks is reported by rank 0, which ends this one meanwhile
    remedy = "; run the same command again to go on" if code == STOPPED else ""
    say(f"structlearn: rank {comm.rank}: {message}{remedy}", sys.stderr)
    comm.abort(code)
    return code


def program(request: Request, folder: Path, compute: Compute, *, as_json: bool) -> list[str]:
    """Return the command line of a rank."""
    given = json.dumps([asdict(request), str(folder), asdict(compute), as_json])
    return [sys.executable, "-m", "structlearn.hpc.landscape.rank", given]


def main() -> int:
    """The command line of a rank."""
    if OUR_LAUNCHER in os.environ:  # these ranks must not outlive the command that started them
        end_with_parent()
    with StopRequest(last=True) as stop:
        request, folder, compute, as_json = json.loads(sys.argv[1])
        try:
            return take_part(Request(**request), Path(folder), Compute(**compute), stop, as_json=as_json)
        except RunError as error:
            say(f"structlearn: {error}", sys.stderr)
            return error.exit_code


if __name__ == "__main__":
    sys.exit(main())
