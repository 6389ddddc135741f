"""The interface of a step hook that chooses the learning rate, and returns to a good state when training diverges."""

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from torch import Tensor

    from structlearn.interfaces.replicas import Replicas
    from structlearn.torch_utils.model_hooks import ModelHooks

NOTICE: Final = logging.INFO + 5
"""The level of a reported message that is no warning, but shows without any setup of `logging`."""


class RateControl:
    """What a training asks of such a hook, with the answers for a training that has none.

    Synchronous ranks see the same gradients, so each recovers by itself, in the same step. Ranks with weights of their
    own cannot: a diverged model spreads to the others and to the center variable. A rank that notices asks for a pause,
    in which all return to the mean of their last good states.
    """

    chooses_lr = False
    """Whether the hook sets the learning rate. It then needs the gradients before they are clipped."""
    looks_for_opponents = False
    """Whether the hook wants :meth:`meet_opponent` to be called."""
    pretrained: bool | None = None
    """Whether the weights are pretrained, for when the hook inspects them again. None: it detects that."""
    model_hooks: "ModelHooks | None" = None
    """The hooks of :meth:`watch_first_step`. They must be detached while the model is copied."""

    def watch_first_step(self) -> None:
        """Observe the coming forward and backward passes, unless those of a step have been seen."""

    def watch_trial(self, forward: "Callable[[], Tensor]") -> bool:
        """Do as :meth:`watch_first_step` for a batch that will run compiled, where no hook sees the layers.

        Args:
            forward: Runs the model uncompiled on the batch, leaves no trace, and returns the loss or its only input.

        Returns:
            Whether the batch may run compiled. If not, the trial has shown too little, and the real pass is watched.
        """
        return True

    def meet_opponent(self) -> None:
        """Take note that another optimizer trains against this one."""

    def connect(self, replicas: "Replicas", report: Callable[[int, str], object]) -> None:
        """Receive the ranks, and the function that takes a level of `logging` and a message for the user."""

    @property
    def wants_pause(self) -> bool:
        """Whether this rank has diverged, and waits for all ranks to recover."""
        return False

    @property
    def recoveries(self) -> int:
        """The number of recoveries so far."""
        return 0

    @property
    def undone_steps(self) -> int:
        """Right after a recovery, the number of steps that it has undone."""
        return 0

    def observe_overflow(self) -> None:
        """Take note that a loss scaler finds no scale with finite gradients. It skips the steps that would show it."""

    def recover_if_diverged(self, *, inspects: bool, has_finite_losses: Callable[[], bool] = lambda: True) -> bool:
        """Recover on all ranks if any has diverged, and return whether they have. Collective, at a pause.

        Args:
            inspects: Look at the weights and losses themselves, as before an evaluation. A pause for a checkpoint does
                not, so that the training takes the same steps without it.
            has_finite_losses: Returns whether this rank's recent losses were finite.
        """
        return False

    def report_rate(self) -> None:
        """State the learning rate at the end of a training that was too short for a step to do so."""
