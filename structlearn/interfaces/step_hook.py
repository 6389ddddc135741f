"""The interface of step hooks: code that runs right before and right after each optimizer step."""

from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from structlearn.arguments.hook_names import refuse_renamed_methods

if TYPE_CHECKING:
    from torch import Tensor, nn
    from torch.optim import Optimizer

    from structlearn.structure import Cut

RENAMED_HOOKS: Final = {
    "regularise": "before_step",
    "inspect_weights": "after_init",
    "absorb": "after_shift",
    "follow": "after_cut",
    "follow_move": "after_move",
    "start_again": "after_restart",
    "parameters_added": "after_parameters_added",
    "answer": "finalize",
}
"""The hook for each name that is refused, because a method of that name would silently do nothing."""


class StepHook:
    """A step hook, such as a penalty, a pruner, gradient clipping or a weight average.

    No method may synchronize with a device: ``tests/unit/structlearn/methods/test_no_device_sync.py`` checks this.
    Every method is optional. A subclass may also define ``metrics(self)``, as a regularizer may.
    """

    share: "Tensor | float" = 1.0
    """The factor by which gradient clipping shortened the current step. Proximal steps are shortened by it, too."""
    loads_average = False
    """Whether :meth:`finalize` loads averaged weights or their statistics, which must not be done twice."""
    can_move = False
    """Whether the model may go to another device. If the hook holds tensors, it implements :meth:`after_move`."""

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        refuse_renamed_methods(cls, RENAMED_HOOKS)

    def bind(self, optimizer: "Optimizer") -> None:
        """Receive the optimizer, before its first step."""

    def observe_loss(self, loss: "Tensor") -> None:
        """Receive the loss of a training batch. A loop that computes its own loss never calls this."""

    def before_step(self) -> "Tensor | None":
        """Read or modify the gradients, after the backward pass and before the optimizer step.

        Returns:
            The factor by which all gradients were multiplied, or None if they were not scaled.
        """

    def after_step(self, optimizer: "Optimizer") -> None:
        """Run after the optimizer step, while the gradients are still available."""

    def after_shift(self, shifts: "Mapping[str, Tensor]") -> None:
        """Update the state for the shifts, by tensor name, that a cut has added. :meth:`after_cut` comes next."""

    def after_cut(self, cut: "Cut") -> None:
        """Update the state after the model was pruned. The pruner, which has made the cut, is not called."""

    def after_move(self) -> None:
        """Put the state on the device, and into the dtype, that the model has now."""

    def after_restart(self) -> None:
        """Reset the state: the model has new weights, and its training restarts."""

    def after_init(self) -> None:
        """Take note of new initial weights, which the user has given the model before the first step."""

    def after_load(self, names: Collection[str], *, is_whole: bool) -> None:
        """Take note of other weights, which the user has loaded into the model in mid-training.

        Args:
            names: The parameters that have changed.
            is_whole: Whether they are most of the trained weights, and not just a head or a target network.
        """

    def after_parameters_added(self, added: "Sequence[Tensor]") -> None:
        """Take note of parameters that have joined the optimizer, right before their first step."""

    def finalize(self, model: "nn.Module") -> None:
        """At an export, turn a copy of the model into the final one, in place; a weight average loads its weights."""

    def state_dict(self) -> dict[str, Any]:
        """Return all state, as plain values and tensors."""
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`. On another number of ranks, a custom hook gets that of the last."""
