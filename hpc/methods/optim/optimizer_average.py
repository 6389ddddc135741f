"""The weights that a custom optimizer's `eval()` gives, as the weight average of a run."""

from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from structlearn.hpc.methods.optim.run_optimizer import RunOptimizer
from structlearn.interfaces.weight_average import WeightAverage
from structlearn.methods.method import Method, Setting
from structlearn.torch_utils.batch_norm_statistics import tracking_batch_norms
from structlearn.torch_utils.spectral_norm import spectral_norms


class EvalWeights(WeightAverage):
    """Loads the weights of `eval()`. The optimizer itself stays in training mode, also in checkpoints.

    Args:
        model: the model.
        apply_masks: zeroes the model's pruned weights, which the optimizer may have moved.
    """

    in_optimizer = True
    _optimizer: RunOptimizer

    def __init__(self, model: nn.Module, apply_masks: Callable[[], None]) -> None:
        self.model, self._apply_masks = model, apply_masks
        self.steps, self.values, self.frozen = 0, {}, []
        self._norms = tracking_batch_norms(model)

    def bind(self, optimizer: Optimizer) -> None:
        """Remember the optimizer."""
        assert isinstance(optimizer, RunOptimizer)
        self._optimizer = optimizer

    def after_step(self, optimizer: Optimizer) -> None:
        """Count the step."""
        self.steps += 1
        self._note_frozen_norms(self._norms)

    @torch.no_grad()
    def finalize(self, model: nn.Module) -> None:
        """Give the model, or a copy of it, the weights to evaluate. Before the first step, it has them."""
        if not self.steps:
            return
        evaluated, targets = self._optimizer.evaluation_weights(), dict(model.named_parameters())
        for name, parameter in self.model.named_parameters():
            if parameter in evaluated:
                targets[name].copy_(evaluated[parameter])
        self._apply_masks()
        for norm in spectral_norms(model):
            norm.refit()

    def after_restart(self) -> None:
        """Reset the average, as the optimizer was reset."""
        self.steps = 0

    def state_dict(self) -> dict[str, Any]:
        """Return the state that the optimizer does not have."""
        return {"values": {}, "steps": self.steps, "frozen": list(self.frozen)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`."""
        self.steps, self.frozen = int(state["steps"]), list(state["frozen"])


class EvalWeightsMethod(Method):
    """The method that a run gains if its optimizer has `train()` and `eval()`."""

    name = "eval()"
    last = True
    averages_weights = True

    def __init__(self, apply_masks: Callable[[], None]) -> None:
        self._apply_masks = apply_masks

    def act(self, model: nn.Module, setting: Setting) -> EvalWeights:
        """Return the average."""
        return EvalWeights(model, self._apply_masks)
