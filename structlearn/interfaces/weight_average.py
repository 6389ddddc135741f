"""The interface of step hooks that keep an average of the weights, which is evaluated and exported in their place."""

from collections.abc import Mapping
from typing import TYPE_CHECKING

from structlearn.interfaces.step_hook import StepHook

if TYPE_CHECKING:
    from torch import Tensor, nn


class WeightAverage(StepHook):
    """An average of a model's weights. :meth:`finalize` loads it into the model, or into a copy.

    Its `state_dict` has at least `steps` and `values`.
    """

    loads_average = True
    model: "nn.Module"
    steps: int
    """The number of steps in the average."""
    values: "dict[str, Tensor]"
    """The part of the state that has the model's shapes, by name. Another number of ranks resumes from its mean."""
    frozen: list[str]
    """Names of the BatchNorms that were in evaluation mode in the last step; their statistics are never recomputed."""
    is_due = True
    """Whether the average is evaluated yet; the same on all ranks."""
    in_optimizer = False
    """Whether the optimizer's state holds the average, as leads. It then is the model from the first step on, travels
    with the weights between ranks, and needs BatchNorm statistics of its own."""

    def lead(self, parameter: "Tensor") -> "Tensor | None":
        """Return a parameter minus its average, if the optimizer's state holds that."""
        return None

    def leads(self) -> "dict[str, Tensor]":
        """Return the lead of each parameter that has one, by name."""
        found = ((name, self.lead(parameter)) for name, parameter in self.model.named_parameters())
        return {name: lead for name, lead in found if lead is not None}

    def apply_writes(self) -> None:
        """Follow what the user has written into the weights, before the library changes them or the leads."""

    def begin_level(self, step: int) -> None:
        """Take note that the training heads for its next size after this step."""

    def reset_to_model(self) -> None:
        """Let the model's current weights be the average."""
        self.after_restart()

    def replace_if_diverged(self, model: "nn.Module") -> None:
        """Load the last good state, if there is one, into a model in which :meth:`finalize` has left NaN."""

    def _note_frozen_norms(self, norms: "Mapping[str, nn.Module]") -> None:
        """Set :attr:`frozen` after a step, from the model's BatchNorms by name."""
        self.frozen = [name for name, norm in norms.items() if not norm.training]
