"""One rank of ``structlearn landscape``, from its start to its exit code. It imports torch once connected.

python -m structlearn.hpc.trained.landscape.landscape_rank JSON     see :func:`rank_command`
"""

import json
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Final, TextIO

from structlearn.hpc.comm.communicator import Communicator, find_differing_ranks
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.config.sections.compute import Compute
from structlearn.hpc.locks.fence import write_fence
from structlearn.hpc.locks.lease import Lease
from structlearn.hpc.recovery.abort import abort_command
from structlearn.hpc.run_folder import LOCK_FILE
from structlearn.hpc.runtime.console import format_count, message_stream, print_line, print_notice
from structlearn.hpc.runtime.errors import EXIT_STOPPED, RunError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.startup.custom_mpi import custom_code_uses_mpi
from structlearn.hpc.startup.process_setup import set_up_process
from structlearn.hpc.startup.rank_frame import rank_process, run_connected
from structlearn.hpc.trained.landscape.request import LandscapeRequest
from structlearn.hpc.trained.landscape.result_file import LANDSCAPE_FILE, LandscapeResult

LOCK_TIMEOUT_S = 5.0
"""Seconds that a killed command may take to release its folder."""
PROGRESS_INTERVAL_S: Final = 10.0
"""Seconds between lines on the progress."""


def run_landscape_rank(
    request: LandscapeRequest, folder: Path, compute: Compute, stop: StopRequest, *, as_json: bool = False
) -> int:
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

    def measure(comm: Communicator) -> int:
        out = None if comm.rank else message_stream(as_json)
        complete = _measure_landscape(request, folder, compute, comm, stop, out)
        comm.barrier("write the result")
        return 0 if complete else EXIT_STOPPED

    def abort(error: BaseException, comm: Communicator) -> int:
        if isinstance(comm, SingleProcess):
            raise error
        return abort_command(error, comm, folder)

    concurrent_calls = False
    with suppress(RunError, OSError):  # raised again once the ranks are connected
        configs = [load_frozen_config(Path(run)) for run in request.runs]
        concurrent_calls = any(custom_code_uses_mpi(config) for config in configs if config is not None)
    return run_connected(measure, abort, compute.deadline_s, concurrent_calls=concurrent_calls)


def _measure_landscape(
    request: LandscapeRequest, folder: Path, compute: Compute, comm: Communicator, stop: StopRequest, out: TextIO | None
) -> bool:
    set_up_process("structlearn.hpc.trained.landscape.point_evaluator")
    from structlearn.hpc.accelerator import device_setup
    from structlearn.hpc.trained.landscape import work_sharing
    from structlearn.hpc.trained.landscape.point_evaluator import PointEvaluator

    device_setup.configure_torch(compute, comm)
    evaluator = PointEvaluator(request, device_setup.select_device(compute, comm), comm)
    result, reported_at = evaluator.result, time.monotonic()
    others = find_differing_ranks(comm, [result.inputs["weights"], result.inputs["data"]], "compare the runs")
    if others:
        raise RunError(f"rank {others[0]} has read other weights or samples than rank 0; give all ranks the same files")

    def notify(text: str) -> None:
        print_line(f"{folder}: {text}", out)

    def save() -> None:
        nonlocal reported_at
        result.write(folder)
        if time.monotonic() - reported_at >= PROGRESS_INTERVAL_S:
            reported_at = time.monotonic()
            notify(f"{len(result.scores):,} of {len(result.points()):,} points")

    with ExitStack() as stack:
        if comm.rank == 0:
            stack.enter_context(_lock_result_folder(folder))
            if earlier := LandscapeResult.read(folder):
                result.check_same(earlier, folder)
                result.axes, result.marks = earlier.axes, earlier.marks  # another device may round them differently
                if evaluator.bend is None or (folder / work_sharing.BEND_FILE).exists() or not earlier.missing():
                    result.scores = earlier.scores  # a path that is trained again may be another
            else:
                (folder / work_sharing.BEND_FILE).unlink(missing_ok=True)  # without a result, its origin is unknown
                result.write(folder)
        known = None if comm.rank else [result.axes, result.marks, list(result.scores.items())]
        result.axes, marks, done = comm.all_gather(known, "read the result")[0]
        result.marks, result.scores = list(map(tuple, marks)), {tuple(point): score for point, score in done}
        if not result.missing():
            return True
        notify(
            f"{len(result.missing()):,} points to measure, on {result.samples:,} samples and "
            f"{format_count(comm.size, 'rank')}"
        )
        if evaluator.bend and not work_sharing.train_path(evaluator, folder, notify, comm, stop):
            return False
        return work_sharing.measure_in_rounds(
            result, partial(evaluator.score, stop=stop), save, comm, stop, compute.deadline_s
        )


@contextmanager
def _lock_result_folder(folder: Path) -> Iterator[None]:
    """Lock the folder of a result. A process that was suspended and has lost it fails before its next write."""
    with ExitStack() as stack:
        try:
            folder.mkdir(parents=True, exist_ok=True)
            lease = stack.enter_context(Lease(folder / LOCK_FILE))
        except OSError as error:
            raise RunError(f"{folder}: cannot be written to ({error.strerror}); choose a folder with --out") from None
        if not lease.acquire(LOCK_TIMEOUT_S):
            raise RunError(f"{folder}: another command is measuring this landscape; wait for it, or end it")

        def check() -> None:
            if not lease.is_still_held():
                raise RunError(f"{folder}: another command has taken over while this one was suspended; wait for it")

        for name in (LANDSCAPE_FILE, "bend.safetensors"):
            for leftover in folder.glob(f".{name}.*.tmp"):  # of a killed command
                leftover.unlink(missing_ok=True)
        with write_fence(check):
            yield


def rank_command(request: LandscapeRequest, folder: Path, compute: Compute, *, as_json: bool) -> list[str]:
    """Return the command line of a rank."""
    given = json.dumps([asdict(request), str(folder), asdict(compute), as_json])
    return [sys.executable, "-m", "structlearn.hpc.trained.landscape.landscape_rank", given]


def main() -> int:
    """Run a rank from the command line, and return its exit code."""
    with rank_process() as stop:
        request, folder, compute, as_json = json.loads(sys.argv[1])
        try:
            return run_landscape_rank(
                LandscapeRequest(**request), Path(folder), Compute(**compute), stop, as_json=as_json
            )
        except RunError as error:
            print_notice(str(error))
            return error.exit_code


if __name__ == "__main__":
    sys.exit(main())
