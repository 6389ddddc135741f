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
    """Scores of the last finished epoch, such as ``train_loss`` and ``valid_accuracy``; nan if not evaluated. They are
    the same on all ranks."""
    ended_by: str = ""
    """In ``on_train_end``, the reason, as in ``--json``. After ``signal`` and ``rung`` the run can be resumed."""
    stop_requested: bool = False
    """Whether a callback of this rank has called :meth:`stop`."""

    def stop(self) -> None:
        """End the run on all ranks, with a last evaluation and ``ended_by: callback``. One rank's call is enough.

        In ``on_epoch_end``, no further step is taken. In a step, a single rank ends after that step. Several ranks must
        agree first, which takes synchronous ones up to 8 steps.
        """
        self.stop_requested = True


class Callback:
    """Base class of callbacks, whose hooks do nothing. Any class with some of these methods works as well.

    Every rank has its own instance; a dedicated parameter server calls no hooks of a step. With the exchange ``sync``,
    a hook that changes weights, gradients or learning rates must do the same on every rank. An exception ends the run.

    A hook may set the ``lr`` of ``context.optimizer.param_groups``. The schedule continues from the new rate, also
    after a resume, until a ticket's next level. Adding a group or unfreezing a parameter is an error. To train some
    layers only later, give them a group with ``lr: 0`` and raise it in a hook. Configured groups come after those of
    the other parameters. With ``auto``, the default optimizer, ``lr`` is a factor on the rate that it chooses.

    A hook may write to the weights. With ``auto`` and ``schedule_free``, a written entry is its own average, so masks
    and clamps hold in the evaluated and exported model. A tensor that is wholly rewritten in each step has no average.
    Do not remove units in a hook: such a run can be neither resumed nor loaded.

    A callback may also have ``metrics(self)``, which returns numbers or scalar tensors by name. The run records them
    after ``on_epoch_end``, and with ``record.every_steps`` also after the last ``on_step_end`` of each row.

    For ``callbacks: [{name: "module:StopAt", accuracy: 0.95}]``::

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
        """Act after the optimizer's step, and before an exchange mixes the weights."""

    def on_epoch_end(self, context: CallbackContext) -> None:
        """Act after the evaluation of an epoch.

        The model is in eval mode, with the evaluated weights: the ranks' consensus, or the average of ``ema`` or
        ``swa``. Do not change them; to write to the weights between epochs, use :meth:`on_epoch_start`.
        """

    def on_train_end(self, context: CallbackContext) -> None:
        """Act after this process's last checkpoint and record; also after a stop signal, but not after an error."""

    def state_dict(self) -> dict[str, Any]:
        """Return what a checkpoint stores for this rank: tensors, numbers, text and None, in dicts, lists and tuples.

        Effects outside this state, such as lines in a file, are repeated for the steps since the last checkpoint.
        """
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore what :meth:`state_dict` returned. Its tensors are on the CPU.

        With another number of ranks, rank r gets the state of rank r modulo the earlier number.
        """


HOOKS: Final = tuple(name for name in vars(Callback) if name.startswith("on_"))


def implements(callback: object, method: str) -> bool:
    """Return whether a callback has its own version of one of :class:`Callback`'s methods."""
    found = getattr(callback, method, None)
    return found is not None and getattr(found, "__func__", None) is not getattr(Callback, method)
