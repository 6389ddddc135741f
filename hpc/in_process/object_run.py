"""Train a run as the only rank of the caller's process, and leave that process as it was.

Rejected: a forked process, which cannot use a GPU or torch's threads once the caller has.
"""

import gc
import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import torch

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.required_keys import check_required_keys
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.files.run_lock import lock_run_dir
from structlearn.hpc.in_process.loss_settings import check_loss_settings, save_loss_settings
from structlearn.hpc.in_process.object_config import ObjectRun, resolve_objects
from structlearn.hpc.locks.fence import confirm_ownership
from structlearn.hpc.methods.model_object import save_model_object
from structlearn.hpc.recovery.abort import abort_all_ranks
from structlearn.hpc.recovery.foreign_errors import is_caused_by_stop, shorten_error
from structlearn.hpc.recovery.stack_sampler import sampling_stack
from structlearn.hpc.reporting.reporter import Reporter
from structlearn.hpc.run import train_run
from structlearn.hpc.run_folder import is_resumable
from structlearn.hpc.runtime.errors import EXIT_STOPPED, RunError
from structlearn.hpc.runtime.object_names import remember_objects, using_objects
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained.whole_scores import score_result
from structlearn.torch_utils.restore_state import preserve_python_rng_state

_ONE_RUN: Final = threading.RLock()
"""Threads take turns, because their runs would share the global generators."""


def train_objects(values: dict[str, Any], progress: str, check_start: Callable[[Config], bool]) -> Path:
    """Train the run of values that hold objects, and return its folder. Raises as ``structlearn.train``.

    Args:
        values: the configuration; it is modified.
        progress: auto, bar, plain or none.
        check_start: makes the checks that precede any run, and returns whether to start it.
    """
    gpus = range(torch.cuda.device_count() if torch.cuda.is_available() else 0)  # a run seeds them all
    with _ONE_RUN, torch.random.fork_rng(gpus), preserve_python_rng_state(), torch.inference_mode(mode=False):
        run = resolve_objects(values)
        run_dir = Path(run.config.run_dir)
        check_loss_settings(run.loss, run_dir)
        with using_objects(run.objects):
            if not check_start(run.config):
                return run_dir
            check_required_keys(run.config, values)
            with _preserve_torch_settings(run.config), _deferring_signals() as stop:
                _train(run, stop, progress)
    remember_objects(run_dir, run.objects)
    if stop.name == "SIGTERM":
        signal.raise_signal(signal.SIGTERM)  # now for the caller's handler
    elif stop.requested:
        raise KeyboardInterrupt(f"the run in {run_dir} has stopped; make the same call again to resume")
    return run_dir


def _score_result(run: ObjectRun, reporter: Reporter) -> bool:
    """Score the whole splits or named test sets, for which the run loads its own model."""
    remember_objects(Path(run.config.run_dir), run.objects)
    return score_result(reporter)


def _train(run: ObjectRun, stop: StopRequest, progress: str) -> None:
    config, comm, run_dir = run.config, SingleProcess(), Path(run.config.run_dir)
    with lock_run_dir(run_dir, comm, owns_process=False), sampling_stack(run_dir, comm, config.compute.deadline_s):
        try:
            if run.model is not None and not is_resumable(run_dir):
                will_be_pruned = config.pruning.name != "none" or config.sparsity is not None
                save_model_object(run.model, run_dir, will_be_pruned=will_be_pruned)
            if run.loss is not None and not is_resumable(run_dir):
                save_loss_settings(run.loss, run_dir)
            train_run(config, comm, stop, progress=progress, score_result=partial(_score_result, run))
        except KeyboardInterrupt:
            stopped = RunError("interrupted, without a new checkpoint; make the same call again to continue")
            stopped.exit_code = EXIT_STOPPED
            abort_all_ranks(stopped, config, comm, holding=True)
            raise
        except Exception as error:
            confirm_ownership()  # before the error is written into the folder
            is_stop = is_caused_by_stop(error, stop)
            abort_all_ranks(error, config, comm, holding=True, is_stop=is_stop)  # with one rank, this only reports it
            if is_stop:
                return
            if isinstance(error, RunError):
                raise
            raise RunError(shorten_error(f"{type(error).__name__}: {error}")) from error
        finally:
            gc.collect()  # the run's threads and device memory go with its objects, which have reference cycles


@contextmanager
def _deferring_signals() -> Iterator[StopRequest]:
    """Let Ctrl-C and SIGTERM request a stop. A second Ctrl-C raises KeyboardInterrupt, and does not end the process."""
    stop = StopRequest()

    def request_stop(number: int, _frame: object) -> None:
        if stop.requested and number == signal.SIGINT:
            raise KeyboardInterrupt
        stop.requested, stop.name = True, signal.Signals(number).name

    with ExitStack() as stack:
        if threading.current_thread() is threading.main_thread():  # other threads get no signals
            for number in (signal.SIGINT, signal.SIGTERM):
                if signal.getsignal(number) not in (None, signal.SIG_IGN):
                    stack.callback(signal.signal, number, signal.signal(number, request_stop))
        yield stop


@contextmanager
def _preserve_torch_settings(config: Config) -> Iterator[None]:
    """Undo on exit what ``accelerator/device_setup.py`` sets."""
    backends: Any = torch.backends
    switches = [(backends.cudnn, "benchmark")]
    if config.compute.tf32 is not None:  # the older switches come last and are restored first: they set the newer ones
        switches += [
            (owner, "fp32_precision") for owner in (backends.cuda.matmul, backends.cudnn.conv, backends.cudnn.rnn)
        ]
        switches += [(backends.cuda.matmul, "allow_tf32"), (backends.cudnn, "allow_tf32")]
    with ExitStack() as stack:
        for owner, name in switches:
            with suppress(RuntimeError):  # an older switch cannot be read once the caller has used the newer
                stack.callback(setattr, owner, name, getattr(owner, name))
        stack.callback(torch.set_num_threads, torch.get_num_threads())
        stack.callback(
            torch.use_deterministic_algorithms,
            torch.are_deterministic_algorithms_enabled(),
            warn_only=torch.is_deterministic_algorithms_warn_only_enabled(),
        )
        if "CUBLAS_WORKSPACE_CONFIG" not in os.environ:
            stack.callback(os.environ.pop, "CUBLAS_WORKSPACE_CONFIG", None)
        if torch.cuda.is_available():
            stack.callback(torch.cuda.set_device, torch.cuda.current_device())
        yield
