"""Why units cannot be cut, and the line of the model's code that is the cause."""

import inspect
import os
import traceback
from collections.abc import Iterable
from pathlib import Path
from types import FrameType
from typing import Final, NamedTuple

import torch

from structlearn.torch_utils.example_inputs import call_with_arguments

_PACKAGE: Final = Path(__file__).parents[1]
_LIBRARIES: Final = (f"{Path(torch.__file__).parent}{os.sep}", f"{_PACKAGE}{os.sep}")
_BUILT_IN_MODELS: Final = str(_PACKAGE / "models")


class Reason(NamedTuple):
    """A clause about a layer's units. It has no file if the model has no code of its own, as an `nn.Sequential`."""

    text: str
    file: str = ""
    line: int = 0

    def __str__(self) -> str:
        return f"{self.text} ({self.file}:{self.line})" if self.file else self.text

    def or_at(self, file: str, line: int) -> Reason:
        """Return the reason with this place, unless it has one."""
        return self if self.file else Reason(self.text, file, line)


def running_line() -> tuple[str, int]:
    """Return the file and the line of the model's code that is running."""
    return _model_line(traceback.walk_stack(inspect.currentframe()))


def failure_reason(error: Exception) -> Reason:
    """Return the reason for an error in the forward pass of a cut model."""
    frames = reversed(list(traceback.walk_tb(error.__traceback__)))
    return Reason(f"it fails when its layers are smaller ({str(error) or type(error).__name__})", *_model_line(frames))


def _model_line(frames: Iterable[tuple[FrameType, int]]) -> tuple[str, int]:
    """Return the first place in a model's own code, among frames from the innermost on."""
    for frame, line in frames:
        if frame.f_code is call_with_arguments.__code__:  # the model was called here
            break
        file = frame.f_code.co_filename
        if not file.startswith(_LIBRARIES) or file.startswith(_BUILT_IN_MODELS):
            return file, line
    return "", 0
