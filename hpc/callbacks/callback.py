"""The callback interface, ``structlearn.Callback``: hooks at the boundaries of a run, its epochs and its steps."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from torch import Tensor, nn
    from torch.optim import Optimizer


@dataclass(slots=True)
class CallbackContext:
    """The argument of every hook. It is one object, which the run updates between calls."""

    model: "nn.Module"
    optimizer: "Optimizer"
    run_dir: Path
    rank: int = 0
    world_size: int = 1
    total_steps: int = 0
    """Steps that the whole run is to take."""
    step: int = 0
    """In the hooks of a step, its number (from 1). In the others, the number of steps that this rank has taken."""
    epoch: int = 0
    """The current epoch (from 1). In ``on_train_start`` and ``on_train_end``, the number of finished epochs."""
    batch: Any = None
    """In the hooks of a step, its batch on the device; the first one if gradients are accumulated."""
    forward: Any = None
    """In ``on_step_start``, calls the model as the step will: compiled, and from the current recurrent state."""
    loss: "Tensor | None" = None
    """From ``on_after_backward`` on, the loss of this rank's step, on the device. Reading it waits for the device."""
    scores: Mapping[str, float] = field(default_factory=dict)
    """Scores of the last finished epoch, such as ``train_loss`` and ``valid_accuracy``; nan if not evaluated."""
    ended_by: str = ""
    """In ``on_train_end``, the reason, as in ``--json``. After ``signal`` and ``rung`` the run can be resumed."""
    stop_requested: bool = False
    """Whether a callback of this rank has called :meth:`stop`."""

    def stop(self) -> None:
        """End the run on all ranks, with a last evaluation. One rank's call is enough.

        In ``on_epoch_end``, no further step is taken. In a step, a single rank ends after that step, and several ranks
        a few steps later, once they have agreed.
        """
        self.stop_requested = True


class Callback:
    """Base class of callbacks, whose hooks do nothing. Any class with some of these methods works as well.

    Every rank has its own instance. Example, for ``callbacks: [{name: "module:StopAt", accuracy: 0.95}]``::

        class StopAt(structlearn.Callback):
            def __init__(self, accuracy):
                self.accuracy = accuracy

            def on_epoch_end(self, context):
                if context.scores["valid_accuracy"] >= self.accuracy:
                    context.stop()
    """

    def on_train_start(self, context: CallbackContext) -> None:
        """Act before the first step of this process; in a resumed run, after :meth:`load_state_dict`."""

    def on_epoch_start(self, context: CallbackContext) -> None:
        """Act before the first step of an epoch."""

    def on_step_start(self, context: CallbackContext) -> None:
        """Act before the forward pass of a step."""

    def on_after_backward(self, context: CallbackContext) -> None:
        """Act on a step's gradients: they are complete and exchanged, and not yet clipped or penalized."""

    def on_step_end(self, context: CallbackContext) -> None:
        """Act after the optimizer's step."""

    def on_epoch_end(self, context: CallbackContext) -> None:
        """Act after the evaluation of an epoch, while the model is in eval mode and holds the evaluated weights."""

    def on_train_end(self, context: CallbackContext) -> None:
        """Act when this process has finished training, after its last checkpoint and record are written."""

    def state_dict(self) -> dict[str, Any]:
        """Return what a checkpoint stores for this rank: tensors, numbers, text and None, in dicts and lists."""
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore what :meth:`state_dict` returned. Its tensors are on the CPU."""


HOOKS: Final = tuple(name for name in vars(Callback) if name.startswith("on_"))


def implements(callback: object, method: str) -> bool:
    """Return whether a callback has its own version of one of :class:`Callback`'s methods."""
    found = getattr(callback, method, None)
    return found is not None and getattr(found, "__func__", None) is not getattr(Callback, method)
