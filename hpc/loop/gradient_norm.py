"""The norm of a step's whole gradient before clipping, for /steps."""

import torch
from torch import Tensor
from torch.optim import Optimizer

from structlearn.methods.clip import Clipping
from structlearn.torch_utils.sparse_gradients import gradient_norm
from structlearn.training.core import TrainingCore


class GradientNorm:
    """Measures the norm within the optimizer's step. What clipping has measured is not measured again."""

    def __init__(self, training: TrainingCore, optimizer: Optimizer) -> None:
        self._optimizer = optimizer
        self._clipping = next((hook for hook in training.acting if isinstance(hook, Clipping)), None)
        self._clipped = set() if self._clipping is None else set(map(id, self._clipping.parameters))
        self._norm: Tensor | None = None
        training.watch_gradients(self._measure)

    def _measure(self) -> None:
        if self._norm is not None:  # a further pass of a closure
            return
        others = [
            parameter
            for group in self._optimizer.param_groups
            for parameter in group["params"]
            if id(parameter) not in self._clipped and parameter.grad is not None
        ]
        self._norm = None if self._clipping is None else self._clipping.last_norm
        if others:
            norm = gradient_norm(others)
            self._norm = norm if self._norm is None else torch.hypot(norm, self._norm)

    def take(self) -> Tensor | None:
        """Return the norm of the step that has just ended, on the device; None if the optimizer has skipped it."""
        norm, self._norm = self._norm, None
        return norm
