"""Dispatch of small computations to numpy on the CPU, and to torch on other devices.

In each step Alrao computes with a dozen numbers (the switch, the heads' likelihoods). That code is written once, for
both libraries. On the CPU, within a training step, numpy takes 1 us where torch takes 5 to 8; on a device, torch
computes without a synchronization.
"""

from typing import Any

import numpy as np
import torch
from torch import Tensor


def is_on_host(values: Tensor) -> bool:
    """Return whether the values can be read without synchronizing with a device."""
    return values.is_cpu


def to_backend_array(values: Tensor) -> Any:
    """Return a CPU tensor as a numpy view (bfloat16: as a float32 copy), and any other tensor unchanged."""
    if not values.is_cpu:
        return values
    return (values.float() if values.dtype == torch.bfloat16 else values).numpy(force=True)


def array_backend_of(values: Tensor) -> Any:
    """Return the module, numpy or torch, that operates on the result of :func:`to_backend_array`."""
    return np if is_on_host(values) else torch
