"""Find a second copy of a model that is about to be pruned, such as a target network or an average."""

from __future__ import annotations

import gc

import torch
from torch import nn


def twin_warning(model: nn.Module) -> str:
    """Return a warning if another instance of the model's class has a copy of its weights, and else nothing.

    Rejected: cutting that one too, since it may be a teacher or a baseline.
    """
    kind = type(model)
    if not any(type(other) is kind and _is_copy(other, model) for other in gc.get_referrers(kind)):
        return ""
    return (
        f"another {kind.__name__} has the same weights, and is not pruned. If it is a target network or an average, "
        f"its updates will fail after the first cut; structlearn.load_pruned(model.state_dict(), other) gives it the "
        f"new shapes and weights"
    )


def _is_copy(other: nn.Module, model: nn.Module) -> bool:
    if not hasattr(other, "training"):  # its constructor has failed
        return False
    ours, theirs = list(model.parameters()), list(other.parameters())
    if len(ours) != len(theirs):
        return False
    for own, copied in zip(ours, theirs, strict=True):
        if own is copied or type(own) is not type(copied) or own.device != copied.device:
            return False
        if nn.parameter.is_lazy(own) or not torch.equal(own, copied):
            return False
    return True
