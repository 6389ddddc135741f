"""The step hook that provides the averaged weights of Schedule-Free AdamW for evaluation and export."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import torch
from torch import Tensor, nn

from structlearn.interfaces.step_hook import StepHook
from structlearn.schedule_free.optimizer import ScheduleFreeAdamW
from structlearn.torch_utils.batch_norm_statistics import tracking_batch_norms
from structlearn.torch_utils.spectral_norm import spectral_norms

if TYPE_CHECKING:
    from collections.abc import Collection

    from torch.optim import Optimizer

BATCH_NORM_SAMPLES: Final = 1024
"""Training samples on which BatchNorm statistics are recomputed for the average."""


class ScheduleFreeAverage(StepHook):
    """The averaged weights of a model that :class:`ScheduleFreeAdamW` trains.

    The model's BatchNorm statistics belong to the training weights. Whoever calls :meth:`answer` recomputes them.

    Attributes:
        steps: Number of steps taken.
        frozen: Names of the BatchNorms that were in evaluation mode in the last step.
        values: Tensors in the model's shapes that are part of the state, by name; the average itself needs none.
    """

    optimizer: ScheduleFreeAdamW

    def __init__(self, model: nn.Module) -> None:
        self.model, self.steps = model, 0
        self.frozen: list[str] = []
        self.values: dict[str, Tensor] = {}
        self._norms = tracking_batch_norms(model)

    def bind(self, optimizer: Optimizer) -> None:
        """Remember the optimizer, which holds the difference between the weights and their average."""
        assert isinstance(optimizer, ScheduleFreeAdamW)
        self.optimizer = optimizer

    def after_step(self, optimizer: Optimizer) -> None:
        """Count the step."""
        self.steps += 1
        self.frozen = [name for name, norm in self._norms.items() if not norm.training]

    def leads(self) -> dict[str, Tensor]:
        """Return each trained parameter minus its average, by name."""
        found = ((name, self.optimizer.lead(each)) for name, each in self.model.named_parameters())
        return {name: lead for name, lead in found if lead is not None}

    @torch.no_grad()
    def answer(self, model: nn.Module) -> None:
        """Turn the weights of the model, or of a copy of it, into their average."""
        parameters, leads = dict(model.named_parameters()), self.leads()
        for name, lead in leads.items():
            # Through `.data` the version counter does not change, so a graph that has saved the weight stays valid.
            parameters[name].data.sub_(lead.to(parameters[name].device))
        for norm in spectral_norms(model) if leads else ():
            norm.refit()

    def replace_if_diverged(self, model: nn.Module) -> None:
        """Load the last good state, if there is one, into a model in which :meth:`answer` has left NaN."""

    def after_load(self, names: Collection[str], *, is_whole: bool) -> None:
        """Begin a new average at the loaded weights, since the old one does not belong to them."""
        if is_whole:
            self.optimizer.restart()
        for name, lead in self.leads().items():
            if name in names:
                lead.zero_()

    def start_again(self) -> None:
        """Begin a new average at the model's current weights."""
        self.optimizer.restart()
        self.steps = 0

    def state_dict(self) -> dict[str, Any]:
        """Return the state that the optimizer does not have."""
        return {"values": dict(self.values), "steps": self.steps, "frozen": list(self.frozen)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`."""
        for name in self.values.keys() & state["values"].keys():
            own, saved = self.values[name], state["values"][name]
            self.values[name] = own.copy_(saved) if own.shape == saved.shape else saved.to(own, copy=True)
        self.steps, self.frozen = int(state["steps"]), list(state["frozen"])
