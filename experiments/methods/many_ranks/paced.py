"""The CNN and its data for the runs of ``balance.yaml``, and a callback that sets the speed of each rank."""

import random
import time
from pathlib import Path

from torch import Tensor, nn

from experiments.methods.many_ranks.tasks import Cnn, Splits, load_splits
from structlearn import Callback
from structlearn.hpc.callbacks.callback import CallbackContext


def cifar(folder: str, images: int) -> Splits:
    """Return the first training images of the task `cnn`, and all of its validation and test images."""
    splits = load_splits(Path(folder), "cnn")
    inputs, classes = splits["train"]
    return splits | {"train": (inputs[:images], classes[:images])}


def cnn(batch_norm: bool) -> nn.Module:
    model = Cnn()
    if not batch_norm:
        model.norms = nn.ModuleList(nn.Identity() for _ in model.norms)
    return model


class Pace(Callback):
    """Sleeps at the end of each backward pass, until the batch has taken its time.

    Args:
        seconds: that time on a fast rank.
        jitter: the fraction by which it varies, evenly.
        slowdown: its factor on every fourth rank.
    """

    def __init__(self, seconds: float, jitter: float, slowdown: float) -> None:
        self._seconds, self._jitter, self._slowdown = seconds, jitter, slowdown
        self._due = 0.0

    def on_train_start(self, context: CallbackContext) -> None:
        """Hook into the first layer, whose gradient comes last."""
        self._own_seconds = self._seconds * (self._slowdown if context.rank % 4 == 3 else 1)
        self._timing = random.Random(context.rank)
        next(context.model.parameters()).register_hook(self._sleep)
        context.model.register_forward_pre_hook(self._stagger)

    def on_step_start(self, context: CallbackContext) -> None:
        """Start the clock of the first batch."""
        self._due = time.monotonic()

    def _stagger(self, model: nn.Module, _inputs: object) -> None:
        """Compute in the middle of a batch's time. At its start, other ranks need the cores to finish their step."""
        if model.training:
            start = self._due + self._seconds * self._timing.uniform(0.2, 0.5)
            time.sleep(max(0.0, start - time.monotonic()))

    def _sleep(self, _gradient: Tensor) -> None:
        self._due += self._own_seconds * self._timing.uniform(1 - self._jitter, 1 + self._jitter)
        time.sleep(max(0.0, self._due - time.monotonic()))
