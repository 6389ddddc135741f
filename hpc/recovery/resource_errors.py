"""Turn out-of-memory and disk-full errors into messages that say what to change."""

import errno
import re
import traceback
from dataclasses import fields
from typing import TYPE_CHECKING, Final

from structlearn.hpc.runtime.console import format_bytes
from structlearn.hpc.runtime.errors import DISK_FULL_ERRNOS, RunError
from structlearn.hpc.runtime.stack_activity import Activity, classify_stack, find_user_line

if TYPE_CHECKING:  # every command imports this module, and the schema would slow down --help
    from structlearn.hpc.config.run_config import Config

_NO_MEMORY: Final = re.compile(
    r"can't allocate memory|not enough memory|out of memory|bad_alloc|ALLOC_FAILED|size calculation overflowed"
    r"|array is too big"
)
_BYTES: Final = re.compile(r"allocate (\d+) bytes")
_AMOUNT: Final = re.compile(r"allocate ([\d.]+ \w+)")
_SIZE_KEYS: Final = ("widths", "channels", "hidden", "embedding", "layers", "width")


def explain_memory_error(error: BaseException, config: "Config | None" = None) -> RunError | None:
    """Return the error to show if an allocation has failed, also inside another error; else None.

    Args:
        error: any error.
        config: the run that is trained; None for other commands.
    """
    stack = list(traceback.walk_tb(error.__traceback__))
    while isinstance(error, RunError) and error.__cause__ is not None:  # "the sample cannot be read", for example
        error = error.__cause__
        stack += traceback.walk_tb(error.__traceback__)
    if not _is_allocation_error(error):
        return None
    text, activity = str(error), classify_stack(stack)
    gpu = re.search(r"CUDA|HIP|CUBLAS|CUDNN", text) is not None
    found = "out of GPU memory" if gpu else "out of memory"
    if config is not None and activity is not Activity.OTHER:
        found += f" while {activity}"
    found += find_user_line([stack])
    if size := _BYTES.search(text):
        found += f": {format_bytes(int(size[1]))} could not be allocated"
    elif size := _AMOUNT.search(text):
        found += f": {size[1]} could not be allocated"
    more = "see with nvidia-smi whether other processes use the GPU" if gpu else "give it more memory"
    if config is None:
        return RunError(f"{found}; the model or the data are too large: use smaller ones, or {more}")
    more += "" if gpu else ", in a sweep with resources.mem_gb"
    return RunError(f"{found}; {_memory_advice(activity, config, gpu=gpu)}; or {more}")


def _is_allocation_error(error: BaseException) -> bool:
    if isinstance(error, OSError):
        return error.errno == errno.ENOMEM
    if isinstance(error, MemoryError) or type(error).__name__ == "OutOfMemoryError":
        return True
    return isinstance(error, RuntimeError | ValueError) and _NO_MEMORY.search(str(error)) is not None


def _memory_advice(activity: Activity, config: "Config", *, gpu: bool) -> str:
    """Return advice on the keys that reduce the memory use of an activity."""
    model = f"use a smaller model ({_describe_model_size(config)})"
    model += f", or split it over more devices with compute.shard (now {config.compute.shard})"
    heads = getattr(config.optimizer, "heads", 1)
    if heads > 1:
        model = f"lower optimizer.heads (now {heads}), or use a smaller model ({_describe_model_size(config)})"
    sample = next((key for key in ("train_crop_size", "size", "length") if getattr(config.data, key, None)), "")
    batch = f"lower data.batch_size (now {config.data.batch_size}; accumulate can keep the global batch)"
    batch += f" or data.{sample} (now {getattr(config.data, sample)})" if sample else ""
    now = config.evaluation.batch_size
    advice = {
        Activity.MODEL: model,
        Activity.CHECKPOINT: model,
        Activity.WEIGHT_COPY: model,
        Activity.RESUME: f"start fewer --ranks on a {'GPU' if gpu else 'machine'} (each loads the state)",
        Activity.DATA: (
            f"use less data{f' (or a lower data.{sample})' if sample else ''}, fewer ranks per machine (each has "
            f"its own copy), or as data.name a Dataset that reads its samples from disk"
        ),
        Activity.EVALUATION: (
            f"lower evaluation.batch_size (now {now})"
            if now
            else f"set evaluation.batch_size, to {config.data.batch_size} or less"
        ),
        Activity.OPTIMIZER: (
            f"use an optimizer.name with less state (sgd with optimizer.momentum: 0 has none), or {model}"
        ),
        Activity.BATCH: batch,
    }
    if config.answer != "last" and not gpu:  # the best model is on the host
        advice[Activity.CHECKPOINT] = f"set answer: last, which keeps no copy of the best model, or {model}"
        advice[Activity.WEIGHT_COPY] = advice[Activity.CHECKPOINT]
    if getattr(config.pruning, "distill", False) is not False:
        advice[Activity.PRUNING] = f"set pruning.distill: false, which keeps no teacher, or {model}"
    if config.exchange.name != "sync":
        advice[Activity.EXCHANGE] = f"set exchange.name: sync, which keeps no copy of the weights, or {model}"
    return advice.get(activity, f"{batch}, or {model}")


def _describe_model_size(config: "Config") -> str:
    """Return the keys that set the model's size, with their values."""
    from structlearn.hpc.config.sections.model import CustomModel

    model = config.model
    if isinstance(model, CustomModel):
        sizes = {"name": model.name, **model.options}
    else:
        sizes = {each.name: getattr(model, each.name) for each in fields(model) if each.name in _SIZE_KEYS}
    listed = {key: list(value) if isinstance(value, tuple) else value for key, value in sizes.items()}
    return "now " + ", ".join(f"model.{key}: {value}" for key, value in listed.items() if value is not None)


def explain_disk_error(error: BaseException, folder: str) -> RunError | None:
    """Return the error to show if a disk is full or read-only; else None.

    Args:
        error: any error.
        folder: what to name if the error has no file name, as that of a write to an open file.
    """
    if "No usable temporary directory" in str(error):  # also where it is quoted as the reason of another error
        return RunError("no temporary file can be written; make room in /tmp, or set TMPDIR to another folder")
    if not isinstance(error, OSError):
        return None
    if error.errno in DISK_FULL_ERRNOS:
        remedy = "make room there (check your quota, too), or choose another folder"
    elif error.errno == errno.EROFS:
        remedy = "choose another folder"
    else:
        return None
    return RunError(f"{error.filename or folder} cannot be written to ({error.strerror}); {remedy}")
