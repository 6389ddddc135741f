"""Time the steps of real runs for gpu.py. One launch trains many runs, and a failed run costs only its own row."""

import gc
import json
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import torch
from gpu_cases import Case, case_config
from measure import run_on_ranks

import structlearn
from structlearn.hpc.callbacks.callback import CallbackContext
from structlearn.hpc.comm.connect import connect_ranks
from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.recovery.abort import abort_all_ranks
from structlearn.hpc.run import train_run
from structlearn.hpc.run_folder import read_status
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.startup.process_setup import freeze_objects

LIMIT_PER_RUN_S = 300


class Timing(NamedTuple):
    """What rank 0 measured in one run."""

    step_s: float
    peak_bytes: int


class StepClock(structlearn.Callback):
    """Times `steps` steps of rank 0 after a warm-up, and stops the run. It waits for the device only at both ends."""

    def __init__(self, warmup: int, steps: int) -> None:
        self.warmup, self.steps, self.began = warmup, steps, 0.0

    def on_step_start(self, context: CallbackContext) -> None:
        """Read the clock here, where the previous step's exchange has had its turn."""
        timed = context.step - 1 - self.warmup
        if context.rank > 0 or timed not in (0, self.steps):
            return
        on_gpu = next(context.model.parameters()).is_cuda
        if on_gpu:
            torch.cuda.synchronize()
        if timed == 0:
            if on_gpu:
                torch.cuda.reset_peak_memory_stats()
            self.began = time.perf_counter()
            return
        timing = Timing((time.perf_counter() - self.began) / timed, torch.cuda.max_memory_allocated() if on_gpu else 0)
        context.run_dir.with_suffix(".json").write_text(json.dumps(timing))
        context.stop()


def train_cases(folder: Path) -> None:
    """Be a rank of all runs that the folder lists. A run that succeeds leaves only its timing."""
    comm = connect_ranks(LIMIT_PER_RUN_S)
    for number, (model, name, keys) in enumerate(json.loads((folder / "cases.json").read_text())):
        run_dir = folder / str(number)
        run_dir.mkdir(exist_ok=True)
        config = case_config(keys | {"run_dir": str(run_dir)})
        if comm.rank == 0:
            print(f"{model} on {comm.size} rank(s): {name}", file=sys.stderr, flush=True)
        try:
            check_config(config, comm.local_size, comm.size)
            train_run(config, comm, StopRequest(), progress="none")
        except Exception as error:  # noqa: BLE001 - it goes into the run's status
            sys.exit(abort_all_ranks(error, config, comm, holding=True))
        gc.collect()  # the run's device memory is held by reference cycles
        if number == 0:
            freeze_objects()  # as in a rank, collections skip the modules, which are all imported by now
        comm.barrier("end a timed run")
        if comm.rank == 0:
            shutil.rmtree(run_dir)
    if comm.rank == 0:
        print(json.dumps("done"))


def time_cases(cases: list[Case], ranks: int) -> Iterator[Timing | str]:
    """Yield each case's timing, or why it has none. After a failure, new processes take the remaining cases."""
    done = 0
    while done < len(cases):
        for result in _launch(cases[done:], ranks):
            done += 1
            yield result


def _launch(cases: list[Case], ranks: int) -> Iterator[Timing | str]:
    """Yield the results up to the first failure."""
    with tempfile.TemporaryDirectory() as name:
        folder, failure = Path(name), "the run ended before its timed steps"
        (folder / "cases.json").write_text(json.dumps(cases))
        try:
            run_on_ranks(ranks, [__file__, name], limit_s=LIMIT_PER_RUN_S * len(cases))
        except subprocess.CalledProcessError as error:
            failure = f"exit code {error.returncode}"
        except subprocess.TimeoutExpired:
            failure = "timed out"
        for number in range(len(cases)):
            run_dir, timing = folder / str(number), folder / f"{number}.json"
            if run_dir.exists() or not timing.exists():
                yield read_status(run_dir).get("error") or failure
                return
            yield Timing(*json.loads(timing.read_text()))


if __name__ == "__main__":
    train_cases(Path(sys.argv[1]))
