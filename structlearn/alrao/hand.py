"""Small tensors as numpy arrays if they are on the CPU, and unchanged if they are on a device.

In each step Alrao computes with a dozen numbers (the switch, the heads' likelihoods). That code is written once, for
both libraries. On the CPU, beside a training step, numpy takes 1 us where torch takes 5 to 8; on a device torch
computes without waiting for the values.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from torch import Tensor


def is_at_hand(values: Tensor) -> bool:
    """Return whether the values can be read without waiting for a device."""
    return values.is_cpu


def at_hand(values: Tensor) -> Any:
    """Return a CPU tensor as a numpy array in the same memory (bfloat16: as a copy), and any other tensor unchanged."""
    if not values.is_cpu:
        return values
    return (values.float() if values.dtype == torch.bfloat16 else values).numpy(force=True)


def library(values: Tensor) -> Any:
    """Return the library for the result of :func:`at_hand`, numpy or torch; the functions used here are in both."""
    return np if is_at_hand(values) else torch
