"""One training rank, from its start to its exit code. It imports torch only after the ranks are connected.

python -m structlearn.hpc.rank RUN_DIR     joins the ranks of a launcher and trains the run frozen in a folder
"""

import argparse
import contextlib
import sys
import time
from dataclasses import replace
from pathlib import Path

from structlearn.hpc.code_copy.activation import using_submitted_code
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.connect import connect_ranks, may_start_mpi
from structlearn.hpc.comm.mpi_communicator import MpiCommunicator
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.comm.ulfm import UlfmCommunicator
from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.config.halving_rung import paused_epoch
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.files.done_marker import fingerprint_inputs, write_done_marker
from structlearn.hpc.files.run_lock import lock_run_dir
from structlearn.hpc.machine.launcher import detect_launch
from structlearn.hpc.recovery.abort import abort_all_ranks, exit_on_device_failure
from structlearn.hpc.recovery.foreign_errors import is_caused_by_stop
from structlearn.hpc.recovery.lost_hosts import watching_hosts
from structlearn.hpc.recovery.stack_sampler import sampling_stack
from structlearn.hpc.run_folder import read_status
from structlearn.hpc.runtime.child_processes import protect_child_processes
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.startup.custom_mpi import custom_code_uses_mpi
from structlearn.hpc.startup.process_setup import set_up_process
from structlearn.hpc.startup.rank_frame import rank_process, run_connected


def run_rank(config: Config, stop: StopRequest, *, progress: str = "auto", as_json: bool = False) -> int:
    """Train one run as one of its ranks. Collective.

    Args:
        config: the run. Its folder is created if necessary; a folder with checkpoints is resumed.
        stop: set by signals, including those that arrived before this call.
        progress: auto, bar, plain or none.
        as_json: end with one JSON object on standard output; everything else goes to standard error.

    Returns:
        The exit code: 0 done or paused, 75 stopped and resumable. Errors end all ranks with 1 (or 2, or 75) at once.
    """
    if stop.last:  # the process is our own, and not that of a script which calls `structlearn.train`
        protect_child_processes()
    run_dir, holding, began = Path(config.run_dir), False, time.time()

    def train(comm: Communicator) -> int:
        nonlocal holding
        with (
            lock_run_dir(run_dir, comm),
            sampling_stack(run_dir, comm, config.compute.deadline_s),
            watching_hosts(run_dir, comm, config.compute.deadline_s, lambda error: abort(error, comm)),
        ):
            holding = True
            set_up_process(optimizer=True)
            from structlearn.hpc.run import EXIT_DONE, train_run
            from structlearn.hpc.trained.whole_scores import score_result

            inputs = fingerprint_inputs(config) if comm.rank == 0 else ""
            code = train_run(config, comm, stop, progress=progress, as_json=as_json, score_result=score_result)
            if code == EXIT_DONE and inputs and not paused_epoch(read_status(run_dir)):
                write_done_marker(run_dir, inputs)
        return code

    def abort(error: BaseException, comm: Communicator) -> int:
        exit_on_device_failure(error, config, comm)
        is_stop = holding and is_caused_by_stop(error, stop)
        return abort_all_ranks(error, config, comm, holding=holding, began=began, is_stop=is_stop)

    # Under `shrink`, ranks revoke and mark others as failed while the progress thread polls.
    concurrent_calls = config.compute.fault_tolerance == "shrink"
    with contextlib.suppress(ConfigError, ImportError):  # raised again when the ranks connect
        if (launch := detect_launch()) is not None and not may_start_mpi(launch):  # connecting imports torch
            set_up_process(optimizer=True)
        if launch is not None and launch.ranks > 1:
            concurrent_calls = concurrent_calls or custom_code_uses_mpi(config)
    needs_mpi = config.exchange.is_asynchronous or config.compute.backend == "mpi"
    kind = _communicator_class(config)
    return run_connected(
        train,
        abort,
        config.compute.deadline_s,
        kind,
        run_dir=run_dir,
        needs_mpi=needs_mpi,
        concurrent_calls=concurrent_calls,
    )


def abort_before_joining(error: Exception) -> int:
    """Abort all ranks of a launcher because this rank failed before it joined them.

    The others may be waiting for this rank in MPI's initialization, so join them first, then abort with this message.
    """
    comm: Communicator = SingleProcess()
    with contextlib.suppress(RunError):  # MPI does not load, or finds no others
        comm = connect_ranks(Config().compute.deadline_s, f"structlearn: {error}\n")
    return abort_all_ranks(error, Config(), comm, holding=False)


def main() -> int:
    """Run a rank from the command line, and return its exit code."""
    parser = argparse.ArgumentParser(prog="python -m structlearn.hpc.rank", description=__doc__)
    parser.add_argument("run_dir", type=Path)
    parser.add_argument("--progress", default="auto")
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    with rank_process() as stop, using_submitted_code(arguments.run_dir):
        try:
            config = _read_run_config(arguments.run_dir)
        except Exception as error:  # noqa: BLE001 - whatever it is, the other ranks must not wait for this one
            return abort_before_joining(error)
        return run_rank(config, stop, progress=arguments.progress, as_json=arguments.json)


def _communicator_class(config: Config) -> type[MpiCommunicator]:
    """Return the communicator's class: the fault-tolerant one if the run is to survive lost ranks."""
    return UlfmCommunicator if config.compute.fault_tolerance == "shrink" else MpiCommunicator


def _read_run_config(run_dir: Path) -> Config:
    """Read the folder's configuration; the folder may have been moved since it was made."""
    config = load_frozen_config(run_dir)
    if config is None:
        raise ConfigError(f"{run_dir}: holds no config.yaml; start with structlearn train CONFIG.yaml")
    return config if config.run_dir == str(run_dir) else replace(config, run_dir=str(run_dir))  # which takes 0.1 s


if __name__ == "__main__":
    sys.exit(main())
