"""Classify what a rank is doing from a call stack: the stack of an error, or of a rank that hangs.

Inspecting the stack after the fact adds no cost to a training step.
"""

import sys
import sysconfig
from collections.abc import Iterable, Sequence
from enum import StrEnum
from linecache import getline
from pathlib import Path
from types import FrameType
from typing import Final

Stack = Sequence[tuple[FrameType, int]]
"""Frames with their line numbers, the outermost first."""


class Activity(StrEnum):
    """What a rank is doing."""

    WAITING = "waiting for other ranks"
    IMPORT = "importing a module"
    CHECKPOINT = "saving or loading a checkpoint"
    EVALUATION = "evaluating"
    OPTIMIZER = "taking an optimizer step"
    BATCH = "loading a batch"
    STEP = "computing a training step"
    DATA = "reading the data"
    MODEL = "building the model"
    OTHER = "working"


_ENGINE: Final = "structlearn.hpc.engine"
_RULES: Final = (
    (Activity.WAITING, "structlearn.hpc.comm.mpi:Mpi._wait"),
    (Activity.WAITING, "structlearn.hpc.exchange.messages.traffic:Traffic._until"),
    (Activity.IMPORT, "importlib"),
    (Activity.CHECKPOINT, "structlearn.hpc.files.checkpoint"),
    (Activity.CHECKPOINT, "structlearn.hpc.recovery.resume"),
    (Activity.EVALUATION, "structlearn.hpc.methods.evaluate"),
    (Activity.OPTIMIZER, _ENGINE, "torch.optim"),
    (Activity.BATCH, _ENGINE, "structlearn.hpc.data"),
    (Activity.STEP, _ENGINE),
    (Activity.MODEL, "structlearn.hpc.methods.assembly"),
    (Activity.DATA, "structlearn.hpc.data"),
    (Activity.DATA, "structlearn.hpc.images"),
    (Activity.MODEL, "structlearn.hpc.run:assemble"),
)
"""The first rule whose modules or functions are all on the stack applies."""


def activity_of(stack: Stack) -> Activity:
    """Return the activity that a call stack belongs to."""
    names = [f"{_module(frame)}:{frame.f_code.co_qualname}" for frame, _ in stack]
    for activity, *needed in _RULES:
        if all(any(name.startswith(prefix) for name in names) for prefix in needed):
            return Activity(activity)
    return Activity.OTHER


def user_line(stacks: Iterable[Stack]) -> str:
    """Return the innermost line of the user's code in the first stack that has one, in parentheses; or ""."""
    installed = (sysconfig.get_path("purelib"), sysconfig.get_path("platlib"))
    for stack in stacks:
        for frame, number in reversed(stack):
            package, path = _module(frame).partition(".")[0], frame.f_code.co_filename
            library = package in sys.stdlib_module_names or path.startswith(installed) or "-packages" in path
            if not library and package not in {"structlearn", "__main__", ""}:
                return f" ({Path(path).name}, line {number}: {getline(path, number).strip()})"
    return ""


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", ""))
