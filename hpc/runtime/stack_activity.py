"""Classify what a rank is doing from a call stack: the stack of an error, or of a rank that hangs.

Inspecting the stack after the fact adds no cost to a training step.
"""

import sys
import traceback
from collections.abc import Iterable, Sequence
from enum import StrEnum
from linecache import getline
from pathlib import Path
from types import FrameType
from typing import Final

from structlearn.hpc.code_copy.overlay.files import is_installed

Stack = Sequence[tuple[FrameType, int]]
"""Frames with their line numbers, the outermost first."""


class Activity(StrEnum):
    """What a rank is doing."""

    WAITING = "waiting for other ranks"
    IMPORT = "importing a module"
    CHECKPOINT = "saving a checkpoint"
    RESUME = "loading a checkpoint"
    PRUNING = "pruning"
    WEIGHT_COPY = "copying the weights for an evaluation"
    EXCHANGE = "exchanging tensors between ranks"
    EVALUATION = "evaluating"
    OPTIMIZER = "taking an optimizer step"
    BATCH = "loading a batch"
    STEP = "computing a training step"
    DATA = "reading the data"
    MODEL = "building the model"
    OTHER = "working"


_ENGINE: Final = "structlearn.hpc.engine"
_CORE: Final = "structlearn.training.core:TrainingCore"
_ACTIVITY_RULES: Final = (
    (Activity.WAITING, "structlearn.hpc.comm.mpi_communicator:MpiCommunicator._wait"),
    (Activity.WAITING, "structlearn.hpc.comm.torch_group:TorchGroup.wait"),
    (Activity.WAITING, "structlearn.hpc.exchange.messages.progress_thread:Transport._poll_until"),
    (Activity.IMPORT, "importlib"),
    (Activity.RESUME, "structlearn.hpc.files.checkpoints.manager:CheckpointManager.load"),
    (Activity.RESUME, "structlearn.hpc.files.checkpoints.manager:CheckpointManager.read_shared"),
    (Activity.RESUME, "structlearn.hpc.recovery.resume"),
    (Activity.CHECKPOINT, "structlearn.hpc.files.checkpoints.manager"),
    (Activity.CHECKPOINT, f"{_ENGINE}:Engine._save_checkpoint"),
    (Activity.EVALUATION, "structlearn.hpc.task.evaluation"),
    (Activity.PRUNING, f"{_CORE}.prune_after_step"),
    (Activity.PRUNING, f"{_CORE}.prune_after_epoch"),
    (Activity.PRUNING, f"{_CORE}.pruned_copy"),
    (Activity.WEIGHT_COPY, f"{_CORE}._merged_average"),
    (Activity.WEIGHT_COPY, "structlearn.hpc.state.run_state:RunState.select_model"),
    (Activity.OPTIMIZER, _ENGINE, "torch.optim"),
    (Activity.EXCHANGE, "structlearn.hpc.exchange"),
    (Activity.BATCH, _ENGINE, "structlearn.hpc.data"),
    (Activity.STEP, _ENGINE),
    (Activity.MODEL, "structlearn.hpc.methods.build_training"),
    (Activity.DATA, "structlearn.hpc.data"),
    (Activity.DATA, "structlearn.hpc.images"),
    (Activity.MODEL, "structlearn.hpc.building.components:build_components"),
)
"""The first rule whose modules or functions are all on the stack applies."""


def thread_stacks() -> dict[int, Stack]:
    """Return the stack of each thread."""
    frames = sys._current_frames()  # noqa: SLF001 - documented, in spite of its name
    return {thread: [*traceback.walk_stack(frame)][::-1] for thread, frame in frames.items()}


def classify_stack(stack: Stack) -> Activity:
    """Return the activity that a call stack belongs to."""
    names = [f"{_module_name(frame)}:{frame.f_code.co_qualname}" for frame, _ in stack]
    for activity, *needed in _ACTIVITY_RULES:
        if all(any(name.startswith(prefix) for name in names) for prefix in needed):
            return Activity(activity)
    return Activity.OTHER


def find_user_line(stacks: Iterable[Stack]) -> str:
    """Return the innermost line of the user's code in the first stack that has one, in parentheses; or ""."""
    for stack in stacks:
        for frame, number in reversed(stack):
            package, path = _module_name(frame).partition(".")[0], frame.f_code.co_filename
            if not is_installed(path) and package not in {"__main__", "", *sys.stdlib_module_names}:
                return f" ({Path(path).name}, line {number}: {getline(path, number).strip()})"
    return ""


def _module_name(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", ""))
