"""One rank, from its start to its exit code. It imports torch only after the ranks are connected.

python -m structlearn.hpc.rank RUN_DIR     joins the ranks of a launcher and trains the run frozen in a folder

If something is missing or broken on one rank (torch, a driver, the data), that rank can then end all others with its
message. Before they are connected, the others would wait for it while MPI starts.
"""

import argparse
import contextlib
import os
import sys
import time
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from structlearn.hpc.comm.alone import Alone
from structlearn.hpc.comm.mpi import Mpi
from structlearn.hpc.comm.ulfm import Ulfm
from structlearn.hpc.comm.world import connect
from structlearn.hpc.config.folder import frozen, read_status
from structlearn.hpc.config.launcher import OUR_LAUNCHER
from structlearn.hpc.config.root import Config
from structlearn.hpc.config.rung import paused_at
from structlearn.hpc.errors import ConfigError, RunError
from structlearn.hpc.files.lock import alone_in
from structlearn.hpc.files.seal import inputs_of, seal
from structlearn.hpc.process import set_up
from structlearn.hpc.recovery.failure import end_all, end_alone
from structlearn.hpc.recovery.stack_sampler import sampling_stack
from structlearn.hpc.signals import StopRequest, end_with_parent

if TYPE_CHECKING:
    from structlearn.hpc.comm.communicator import Communicator


def take_part(config: Config, stop: StopRequest, *, progress: str = "auto", as_json: bool = False) -> int:
    """Train one run as one of its ranks. Collective.

    Args:
        config: the run. Its folder is created if necessary; a folder with checkpoints is resumed.
        stop: set by signals, including those that arrived before this call.
        progress: auto, bar, plain or none.
        as_json: end with one JSON object on standard output; everything else goes to standard error.

    Returns:
        The exit code: 0 done or paused, 75 stopped and resumable. Errors end all ranks with 1 (or 2, or 75) at once.
    """
    comm: Communicator = Alone()
    holding, began = False, time.time()
    try:
        comm = connect(config.compute.deadline_s, kind=_kind(config))
        run_dir = Path(config.run_dir)
        with alone_in(run_dir, comm), sampling_stack(run_dir, comm, config.compute.deadline_s):
            holding = True
            set_up()
            from structlearn.hpc.run import DONE, run

            inputs = inputs_of(config) if comm.rank == 0 else ""
            code = run(config, comm, stop, progress=progress, as_json=as_json)
            if code == DONE and inputs and not paused_at(read_status(run_dir)):
                seal(run_dir, inputs)
        comm.leave()
        return code
    except BaseException as error:  # noqa: BLE001 - any error that ends one rank must end all ranks
        end_alone(error, config, comm)
        return end_all(error, config, comm, holding=holding, began=began)


def refuse(error: Exception) -> int:
    """Abort all ranks of a launcher because this rank failed before it joined them.

    The others may be waiting for this rank in MPI's initialization, so join them first, then abort with this message.
    """
    comm: Communicator = Alone()
    with contextlib.suppress(RunError):  # MPI does not load, or finds no others
        comm = connect(Config().compute.deadline_s, f"structlearn: {error}\n")
    return end_all(error, Config(), comm, holding=False)


def main() -> int:
    """Run a rank from the command line, and return its exit code."""
    parser = argparse.ArgumentParser(prog="python -m structlearn.hpc.rank", description=__doc__)
    parser.add_argument("run_dir", type=Path)
    parser.add_argument("--progress", default="auto")
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    if OUR_LAUNCHER in os.environ:  # these ranks must not outlive the command that started them
        end_with_parent()
    with StopRequest(last=True) as stop:
        try:
            config = _frozen_in(arguments.run_dir)
        except Exception as error:  # noqa: BLE001 - whatever it is, the other ranks must not wait for this one
            return refuse(error)
        return take_part(config, stop, progress=arguments.progress, as_json=arguments.json)


def _kind(config: Config) -> type[Mpi]:
    """Return the communicator's class: :class:`Ulfm` if the run is to survive lost ranks, else :class:`Mpi`."""
    return Ulfm if config.compute.fault_tolerance == "shrink" else Mpi


def _frozen_in(run_dir: Path) -> Config:
    """Read the folder's configuration; the folder may have been moved since it was made."""
    config = frozen(run_dir)
    if config is None:
        raise ConfigError(f"{run_dir}: holds no config.yaml; start with structlearn train CONFIG.yaml")
    return config if config.run_dir == str(run_dir) else replace(config, run_dir=str(run_dir))  # which takes 0.1 s


if __name__ == "__main__":
    sys.exit(main())
