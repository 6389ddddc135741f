"""``--cluster debug``: one run in the foreground. Failures are not restarted. ``debug_output.py`` shows it."""

import contextlib
import os
import signal
import subprocess
import threading
import time
from pathlib import Path
from typing import IO, Final

from structlearn.hpc.code_copy.run_code import prepare_attempt
from structlearn.hpc.config.halving_rung import RUNG_VARIABLE
from structlearn.hpc.machine.cores_and_mpi import count_cpu_cores
from structlearn.hpc.run_folder import CONFIG_FILE, LOGS_DIR, OUTPUT_LOG, write_final_status
from structlearn.hpc.runtime.console import print_notice
from structlearn.hpc.runtime.errors import EXIT_STOPPED, RunError
from structlearn.hpc.runtime.stop_signals import StopRequest, end_with_parent
from structlearn.jobs.clusters.launchers import launcher_of
from structlearn.jobs.ranks.job_controller import conclude_attempt, limit_requeues, newest_checkpoint_name
from structlearn.jobs.ranks.mpi_launch import without_launcher_variables
from structlearn.jobs.scripts.launch_file import is_script_run
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.planning.drop_models import drop_trial_models
from structlearn.jobs.sweep.planning.shared_beginnings import name_shorter_runs
from structlearn.jobs.sweep.state.attempts import Attempt, append_attempt
from structlearn.jobs.sweep.state.disk_room import stop_if_disk_is_full
from structlearn.jobs.sweep.state.provenance import code_version
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder

_INTERRUPTED_TWICE: Final = 130


def run_once(run_dir: Path, resources: Resources, job: str, rung: int) -> int:
    """Run until the end or the rung, and return the exit code. A script that asks to be requeued starts again.

    Raises:
        DiskFullError: the run has stopped for lack of room.
    """
    start = _run_script if is_script_run(run_dir) else _run_training
    while True:
        began = time.time()
        code, error_line = start(run_dir, resources, rung)
        attempt = Attempt(job, began, time.time(), code, "", "", newest_checkpoint_name(run_dir), code_version())
        stop_if_disk_is_full(run_dir, attempt, error_line)
        attempt = conclude_attempt(run_dir, attempt, stop_requested=code == EXIT_STOPPED, last_output=error_line)
        attempt = limit_requeues(run_dir, attempt, lambda: False)
        append_attempt(run_dir, attempt)
        drop_trial_models(SweepFolder(run_dir.parent))
        if attempt.how != "stopped" or not attempt.cause:
            return attempt.code


def _run_training(run_dir: Path, resources: Resources, rung: int) -> tuple[int, str]:
    """Train a run, on one rank in this process; return (the exit code, the first line of an error)."""
    from structlearn.jobs.ranks.start_training import run_training

    variables = {RUNG_VARIABLE: str(rung)} | name_shorter_runs(run_dir) | prepare_attempt(run_dir)
    os.environ.update(variables)
    ranks = resources.ranks if resources.ranks > 1 else None
    try:
        code = run_training(run_dir / CONFIG_FILE, ["--run_dir", str(run_dir)], ranks=ranks, progress="plain")
    except RunError as error:
        for line in str(error).splitlines():  # the terminal shows only the lines that are marked as ours
            print_notice(line)
        return error.exit_code, str(error).partition("\n")[0]
    finally:
        for name in variables:
            del os.environ[name]
    if code == _INTERRUPTED_TWICE:  # several ranks were killed, and could not say so
        write_final_status(run_dir, "stopped", "interrupted twice, and ended without a checkpoint", EXIT_STOPPED)
        return EXIT_STOPPED, ""
    return code, ""


def _run_script(run_dir: Path, resources: Resources, rung: int) -> tuple[int, str]:
    """Run a script's supervisor, which writes its own errors. The script reads this process's input, as pdb needs."""
    here, line = os.getpid(), launcher_of(run_dir).local_command(run_dir, resources)
    env = without_launcher_variables(os.environ) | {RUNG_VARIABLE: str(rung)} | prepare_attempt(run_dir)
    if resources.ranks > 1:
        env.setdefault("OMP_NUM_THREADS", str(max(1, count_cpu_cores() // resources.ranks)))
    with (
        StopRequest() as stop,
        (run_dir / LOGS_DIR / OUTPUT_LOG).open("ab", buffering=0) as log,
        subprocess.Popen(
            line, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, start_new_session=True,
            preexec_fn=lambda: end_with_parent(here),  # noqa: PLW1509 - needed for prctl
        ) as child,
    ):  # fmt: skip
        copier = threading.Thread(target=_copy_output, args=(child.stdout, log), daemon=True)
        copier.start()
        while copier.is_alive() and not stop.requested:
            copier.join(0.1)
        if stop.requested:
            child.send_signal(signal.SIGUSR1)
        copier.join()
        code = child.wait()
    return EXIT_STOPPED if stop.requested else code if code >= 0 else 128 - code, ""


def _copy_output(pipe: IO[bytes], log: IO[bytes]) -> None:
    while text := os.read(pipe.fileno(), 1 << 16):
        with contextlib.suppress(OSError):  # a full disk must not block the script
            log.write(text)
