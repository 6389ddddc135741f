"""The layout of a run folder: file names, status, checkpoint listing and locks.

## Run folder

Everything that a run writes is in its `run_dir`. No file is a pickle, so reading one never runs code.

| file | content |
|---|---|
| `config.yaml` | the resolved configuration, frozen when the run first starts |
| `record.h5` | [what the run has measured](#record) |
| `status.json` | [its state and progress](#status) |
| `checkpoints/` | [what it resumes from](#checkpoints), and its selected model |
| `inference.json` | [the model's latency](#latency), after `export` or `evaluate` |
| `scores.json`, `logs/scores.lock` | [scores after the training](#stored-scores), and the lock of their writer |
| `samples.npz` | each sample's hash and split; checksums and scaling of custom data; a model's stated mean and std |
| `zca.safetensors` | with `data.zca`: the `mean` and `matrix` of the whitening; needed to resume and evaluate |
| `inherited.npz` | the split, scaling, columns and classes of weights and teachers; needed to resume and evaluate |
| `inputs.json` | checksums of the weights, teachers and masks that it began with, to recognize them after a move |
| `read_files.json` | the data, weights and teachers that it has read, by key, and relative to that key's path |
| `widths.json` | if `model.weights` were pruned: their widths; needed to resume |
| `initial_model.safetensors` | of a model given as an object: its first tensors and layers; needed to resume and load |
| `loss.json` | of a loss given as an object: its numeric settings, to refuse another in this folder |
| `analysis.safetensors` | with `compute.shard`: the results of trial passes on the host; safe to delete |
| `exchange.json` | with `exchange.name: auto` on several ranks: its choice and measurements |
| `masks/` | in a sparse run: `level-00.safetensors`, ..., with a Boolean tensor for each pruned layer |
| `landscapes/` | a folder for each [landscape](#landscapes) |
| `tensorboard/`, `wandb/` | the files of `loggers`, with the [names of the exports](#exports) |
| `variant.json` | in a sweep with `variants`: the `name` of the run's variant, and its `position` among them |
| `code.json` | the checksums of your files that have trained it, the git commit, and its snapshot in a sweep |
| `rule.json` | in a sweep whose `answer` or `monitor` has changed: the rule that is to select the result |
| `warnings.json` | the warnings about the whole `run` and its last `attempt`, and the `notes` on its data and model |
| `attempts.jsonl` | in a sweep: [each launch of the run](#attempts) |
| `logs/output.log` | what the run has printed; each logger also has a file in `logs/` |
| `logs/rank-0000.json`, `logs/rank-0000.err` | a rank's last heartbeat; its traceback if it crashed |
| `logs/code_reads.jsonl` | in a sweep: what the last attempt has read and written of your project, and has started |
| `logs/overwritten/` | in a sweep: newer files of your project that the run has replaced after reading their copies |
| `logs/script.sh` | in a sweep: the submitted text of a shell script that uses `BASH_SOURCE`, with `$0` for that |
| `logs/hosts/` | on several hosts: an empty file for each rank that runs, or was lost with its host |
| `logs/address-STEP.json` | while the tasks of srun connect without MPI: where rank 0 listens |
| `logs/record-TIME.h5` | a complete record, kept when a finished run resumes from an earlier checkpoint |
| `logs/damaged-record-TIME.h5` | a damaged record, which `submit` or `retry` has moved here |
| `logs/seal` | of a finished run: a checksum of the sizes and times of its files and data; safe to delete |
| `.lock`, `.lock.owner/` | the lock of the process that trains here; its heartbeat, for other machines |
"""

import io
import json
import os
import re
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, Literal, TextIO, cast

from structlearn.arguments.secrets import hide_environment_secrets
from structlearn.hpc.finished_record import is_record_damaged, read_finished_record
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.locks.fence import confirm_ownership
from structlearn.hpc.locks.lease import Lease, has_live_owner, watch_owner
from structlearn.hpc.runtime.io_retry import UnreadableFileError
from structlearn.hpc.runtime.path_checks import path_exists
from structlearn.migrations.status import upgrade_status

CONFIG_FILE: Final = "config.yaml"
CHECKPOINTS_DIR: Final = "checkpoints"
CHECKPOINT_NAME: Final = re.compile(r"(damaged-)?step-(r\d{5,}-)?\d{9,}-epoch-\d{5,}(\.\d+)?")
"""Nothing with another name is ever removed from that folder: a script may keep its own checkpoints there."""
MANIFEST_FILE: Final = "manifest.json"
"""The file of a checkpoint that is written last: a checkpoint that has it is complete."""
STATUS_FILE: Final = "status.json"
RECORD_FILE: Final = "record.h5"
SAMPLES_FILE: Final = "samples.npz"
INHERITED_FILE: Final = "inherited.npz"
ZCA_FILE: Final = "zca.safetensors"
WIDTHS_FILE: Final = "widths.json"
MODEL_OBJECT_FILE: Final = "initial_model.safetensors"
LOSS_SETTINGS_FILE: Final = "loss.json"
ANALYSIS_FILE: Final = "analysis.safetensors"
INPUTS_FILE: Final = "inputs.json"
READ_FILES_FILE: Final = "read_files.json"
EXCHANGE_FILE: Final = "exchange.json"
CODE_FILE: Final = "code.json"
VARIANT_FILE: Final = "variant.json"
DEFAULTS_FILE: Final = Path("sweep", "defaults.json")
"""In the folder of a sweep."""
SCORES_FILE: Final = "scores.json"
RULE_FILE: Final = "rule.json"
WARNINGS_FILE: Final = "warnings.json"
REHEARSAL_LOG: Final = "rehearsal.jsonl"
MASKS_DIR: Final = "masks"
LOGS_DIR: Final = "logs"
SCORING_PROGRESS_FILE: Final = f"{LOGS_DIR}/scoring.safetensors"
SCORES_LOCK: Final = f"{LOGS_DIR}/scores.lock"
CODE_READS_LOG: Final = f"{LOGS_DIR}/code_reads.jsonl"
SHELL_SCRIPT_LOG: Final = f"{LOGS_DIR}/script.sh"
HOST_MARKERS_DIR: Final = f"{LOGS_DIR}/hosts"
ADDRESS_FILE: Final = f"{LOGS_DIR}/address-{{step}}.json"
METRICS_LOG: Final = f"{LOGS_DIR}/metrics.jsonl"
STOP_FILE: Final = f"{LOGS_DIR}/stop"
MESSAGES_DIR: Final = f"{LOGS_DIR}/messages"
RESUME_DIR: Final = f"{LOGS_DIR}/resume"
CONFIG_COPY: Final = f"{LOGS_DIR}/run_config.yaml"
"""These five are of a script run (`script/protocol.py`)."""
OUTPUT_LOG: Final = "output.log"
"""The file in ``logs/`` with the run's output from all attempts."""
LOCK_FILE: Final = ".lock"
SWEEP_DIR: Final = "sweep"
"""The folder of a sweep's own files, beside the folders of its runs."""
CAPTURED_VARIABLE: Final = "STRUCTLEARN_CAPTURED_RUN"
"""Environment variable with the name of the run folder into whose output log a job redirects this process's output."""
RECORD_LOST: Final = f"it was done, but its {RECORD_FILE} is missing or damaged"
MODEL_LOST: Final = "it was done, but its model is gone, and other runs have yet to start from it"
MODEL_REPLACED: Final = "it has started from a model that has trained again since, and has other weights now"


def has_results(run_dir: Path) -> bool:
    """Return whether a run has saved a checkpoint or a record in a folder."""
    return is_resumable(run_dir) or path_exists(run_dir / RECORD_FILE)


def is_locked(run_dir: Path, name: str = LOCK_FILE) -> bool:
    """Return whether a process has locked the folder, or the given file in it. Nothing is modified."""
    return has_live_owner(run_dir / name)


def wait_for_unlock(run_dir: Path, patience_s: float, give_up: Callable[[], bool] = lambda: False) -> bool:
    """Wait until a run's folder is unlocked, and return whether it is. Killed ranks take a moment to release it."""
    until = time.monotonic() + patience_s
    while is_locked(run_dir):
        if time.monotonic() > until or give_up():
            return False
        time.sleep(0.1)
    return True


def watch_locks(run_dirs: Iterable[Path]) -> None:
    """Prepare to query the locks of many folders, so that the waits for silent owners on other machines overlap."""
    for run_dir in run_dirs:
        for name in (LOCK_FILE, CONFIG_FILE):
            watch_owner(run_dir / name)


@contextmanager
def try_lock_folder(run_dir: Path) -> Iterator[Lease | None]:
    """Lock a run folder as a training run does; yield None if another process holds the lock.

    Raises:
        OSError: the folder is not writable.
    """
    with Lease(run_dir / LOCK_FILE, os.O_NOFOLLOW) as lease:
        yield lease if lease.acquire() else None


@contextmanager
def mark_starting(run_dir: Path) -> Iterator[None]:
    """Mark the run as starting: its ranks need a second or more before one of them locks the folder.

    The mark is a lock on the configuration file, so it disappears however this process ends. It excludes nobody.
    """
    os.utime(run_dir / CONFIG_FILE)
    with Lease(run_dir / CONFIG_FILE) as lease:
        lease.acquire(1.0, force=True)
        yield


def process_state(run_dir: Path) -> Literal["", "starting", "running"]:
    """Return the state of a run's processes according to their locks; empty if there are none.

    They are starting as long as the status file is older than their lock. After that, the status file has the details.
    """
    for name in (LOCK_FILE, CONFIG_FILE):
        if is_locked(run_dir, name):
            try:
                begun = (run_dir / STATUS_FILE).stat().st_mtime >= (run_dir / name).stat().st_mtime
            except OSError:  # no status yet
                return "starting"
            return "running" if begun else "starting"
    return ""


def read_status(run_dir: Path) -> dict[str, Any]:
    """Return the content of ``status.json``, checked against the record: scratch disks delete files one by one.

    Without a readable status, a complete record stands in, or else the result is empty. A run that has ended and then
    lost its record, or a part of it, has the state "lost".
    """
    try:
        status = json.loads((run_dir / STATUS_FILE).read_text(encoding="utf-8"))
    except OSError, ValueError:
        status = None
    if not isinstance(status, dict):
        status = _status_from_record(run_dir)
    status = upgrade_status(status)
    if status.get("state") == "done" and "ended_by" in status:
        with suppress(OSError):  # a failing file system is no evidence
            if _is_record_lost(run_dir):
                return {**status, "state": "lost", "error": RECORD_LOST}
    return status


def _is_record_lost(run_dir: Path) -> bool:
    """Return whether the record of a run that has ended is missing or damaged. Raises OSError."""
    try:
        record = (run_dir / RECORD_FILE).stat()
    except FileNotFoundError:
        return True
    if not record.st_size:
        return True
    # A run writes its status last, so a newer record has been copied or changed. Reading all others whole, too, would
    # make `status` transfer gigabytes for a large sweep.
    is_changed = True
    with suppress(FileNotFoundError):
        is_changed = record.st_mtime_ns > (run_dir / STATUS_FILE).stat().st_mtime_ns
    return is_record_damaged(run_dir / RECORD_FILE, verify_checksum=is_changed)


def _status_from_record(run_dir: Path) -> dict[str, Any]:
    try:
        finished = read_finished_record(run_dir / RECORD_FILE)
    except UnreadableFileError:  # a start checks again, before it writes anything
        return {}
    return {} if finished is None else finished.status


def has_finished(run_dir: Path) -> bool:
    """Return whether a run has trained to its end, even if its record is gone."""
    status = read_status(run_dir)
    return status.get("state") == "done" or status.get("error") == RECORD_LOST


def keep_complete_record(run_dir: Path) -> Path | None:
    """Copy the run's record into `logs/` if it is complete, and return the copy's path."""
    record = run_dir / RECORD_FILE
    if read_finished_record(record) is None:
        return None
    copy = run_dir / LOGS_DIR / f"record-{record.stat().st_mtime:.0f}.h5"
    write_atomically(copy, record.read_bytes())
    return copy


def set_damaged_record_aside(run_dir: Path) -> None:
    """Move a finished run's damaged record into `logs/`, so that the next attempt does not overwrite what is left."""
    record = run_dir / RECORD_FILE
    if read_status(run_dir).get("error") != RECORD_LOST:
        return
    with suppress(FileNotFoundError):
        written = record.stat().st_mtime
        (run_dir / LOGS_DIR).mkdir(exist_ok=True)
        record.rename(run_dir / LOGS_DIR / f"damaged-record-{written:.0f}.h5")


def write_final_status(
    run_dir: Path, state: str, error: str, exit_code: int, *, raised: bool = False, ended_by: str = ""
) -> None:
    """Add how a run ended to its last status. Any failing rank, or the launcher, may call this."""
    error = hide_environment_secrets(error)
    how = {"state": state, "error": error, "exit_code": exit_code, "raised": raised, "heartbeat": time.time()}
    before = {key: value for key, value in read_status(run_dir).items() if key not in {"ended_by", "failed"}}
    status = {**before, **how}
    if ended_by:
        status["ended_by"] = ended_by
    write_atomically(run_dir / STATUS_FILE, json.dumps(status, indent=1) + "\n")
    if log := OutputLog.unless_captured(run_dir):
        log.write(f"structlearn: {error}\n")


def is_in_sweep_job(run_dir: Path) -> bool:
    """Return whether a sweep's job has launched this process for the run, and captures its output."""
    return os.environ.get(CAPTURED_VARIABLE) == run_dir.name


class OutputLog(io.TextIOBase):
    """Appends text to a run's output log. A failing write is ignored: it must not end the run."""

    encoding = "utf-8"

    def __init__(self, run_dir: Path) -> None:
        self._path = run_dir / LOGS_DIR / OUTPUT_LOG

    @classmethod
    def unless_captured(cls, run_dir: Path) -> TextIO | None:
        """Return the log; None if a job already redirects all output into it."""
        return None if is_in_sweep_job(run_dir) else cast("TextIO", cls(run_dir))

    def write(self, text: str) -> int:
        """Append a text. The file is closed each time, so that other machines see it at once."""
        confirm_ownership()
        with suppress(OSError), self._path.open("a", encoding=self.encoding, errors="backslashreplace") as file:
            file.write(text)
        return len(text)


def is_resumable(run_dir: Path) -> bool:
    """Return whether there is a complete checkpoint to resume from."""
    return any(complete_checkpoints(run_dir))


def complete_checkpoints(run_dir: Path) -> Iterator[Path]:
    """Yield the folders of a run's complete checkpoints, which are named by their step.

    Raises:
        OSError: the file system fails. `glob` would hide that, and the run would seem to have no checkpoint.
    """
    # `status` and the reports also show the runs of others, whose checkpoints may be private.
    try:
        folders = list((run_dir / CHECKPOINTS_DIR).iterdir())
    except FileNotFoundError, NotADirectoryError, PermissionError:
        return
    for folder in folders:
        with suppress(PermissionError):
            if folder.name.startswith("step-") and path_exists(folder / MANIFEST_FILE):
                yield folder


def last_saved_epoch(run_dir: Path) -> int:
    """Return the number of epochs in the newest complete checkpoint; 0 if there is none."""
    newest = max(complete_checkpoints(run_dir), default=None)
    return 0 if newest is None else int(newest.name.rpartition("-")[2])
