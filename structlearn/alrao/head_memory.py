"""The memory that Alrao's heads need, and the warning if a device has less.

It is no error, because a host may swap, and a script may catch torch's own error to find its batch size.
"""

import logging
import math
import os
from typing import Final

import torch
from torch import Tensor

TRAINING_OUTPUT_COPIES: Final = 5
"""Tensors of the size of a head's output while the loss is computed: two outputs, a softmax and two gradients."""
EVALUATION_OUTPUT_COPIES: Final = 2


def device_memory(device: torch.device) -> float:
    """Return all bytes of a device's memory; infinity if they are unknown."""
    if device.type == "cuda":
        return float(torch.cuda.get_device_properties(device).total_memory)
    if device.type == "cpu" and hasattr(os, "sysconf"):
        return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return math.inf


def bytes_per_head(weight: Tensor, rows: int, *, training: bool) -> int:
    """Return the least memory of a head with the weight (..., C, D), for `rows` samples, tokens or pixels."""
    classes, features = weight.shape[-2:]
    copies = TRAINING_OUTPUT_COPIES if training else EVALUATION_OUTPUT_COPIES
    return (features + copies * rows) * classes * weight.element_size()


def warn_heads_cannot_fit(count: int, head_bytes: int, memory: float, rows: int) -> None:
    """Say what the heads need, and what to change. Without `rows`, their weights alone are too large."""
    purpose = f"a batch of {rows:,} predictions" if rows else "their weights"
    most = int(memory // head_bytes)
    if most:
        advice = f"set heads (in a run, optimizer.heads) to {most} at most, and lower to leave room for the model"
    else:
        advice = "even heads=1 (in a run, optimizer.heads) is too large, so use another optimizer"
    if rows:
        advice += ", or use smaller batches"
    logging.getLogger("structlearn").warning(
        "alrao: %d heads cannot fit in memory: they need at least %.1f GB for %s, and the device has %.1f GB; %s",
        count,
        count * head_bytes / 1e9,
        purpose,
        memory / 1e9,
        advice,
    )
