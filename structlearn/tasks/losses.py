"""Which loss a batch gets: the model's own, that of a method's wrapper, a custom one, or that of the task."""

import math
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from structlearn.tasks.target_kinds import TargetKind
from structlearn.torch_utils.model_traits import ModelTraits

Criterion = Callable[[Any, Any], Tensor]


def select_loss(traits: ModelTraits | None, criterion: Criterion | None, kind: TargetKind) -> Criterion:
    """Return the function of logits and targets: that of Alrao's mixture, else a custom one, else the built-in one.

    `traits` are those of a model in training. In evaluation a mixture returns plain logits, so pass None.
    """
    if traits is not None and traits.own_loss is not None:
        return traits.own_loss
    return kind.loss if criterion is None else criterion


@torch.no_grad()
def is_loss_of_logits(loss: Tensor, criterion: Criterion, logits: Tensor, targets: Tensor, tolerance: float) -> bool:
    """Return whether a criterion gives the loss that a model has computed itself. This waits for the device."""
    try:
        found = criterion(logits.to(torch.promote_types(logits.dtype, torch.float32)), targets)
    except (ValueError, RuntimeError, IndexError):  # the shapes do not fit
        return False
    return loss.numel() == 1 and math.isclose(float(found), float(loss), rel_tol=tolerance, abs_tol=1e-6)
