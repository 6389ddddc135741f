"""A callback that tells `run.py` how far a run has come."""

from pathlib import Path

from structlearn.hpc.callbacks.callback import Callback, CallbackContext


class MarkStep(Callback):
    """Creates a file after a step."""

    def __init__(self, step: int, file: str) -> None:
        self._step, self._file = step, Path(file)

    def on_step_end(self, context: CallbackContext) -> None:
        """Create the file if this is the step."""
        if context.step == self._step:
            self._file.touch()
