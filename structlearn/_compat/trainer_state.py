"""Checkpoints of transformers' Trainer that hold the training weights, and Schedule-Free's leads beside them."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import nn

from structlearn.interfaces.weight_average import WeightAverage
from structlearn.torch_utils.restore_state import preserve_modes


def restore_trainer_leads(state: Mapping[str, Any], model: nn.Module, average: WeightAverage | None) -> None:
    """Load the leads of such a checkpoint. Today's checkpoints have none, because their model is the average."""
    if average is None or "leads" not in state:
        return
    with preserve_modes(model):
        model.train()
        for name, lead in average.leads().items():
            lead.copy_(state["leads"].get(name, torch.zeros((), device="cpu")))
