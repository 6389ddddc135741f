"""The context in which a model's forward pass can be differentiated twice."""

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import nn
from torch.nn.attention import SDPBackend, sdpa_kernel

from structlearn.torch_utils.backend_precision import allow_rnn_gradients
from structlearn.torch_utils.restore_state import preserve_rng_state


@contextmanager
def twice_differentiable(model: nn.Module) -> Iterator[None]:
    """Enable gradients, disable autocast, select twice differentiable kernels, and preserve the RNG state."""
    with (
        torch.inference_mode(False),
        torch.enable_grad(),
        sdpa_kernel(SDPBackend.MATH),
        torch.autocast(next(model.parameters()).device.type, enabled=False),
        preserve_rng_state(model),
        allow_rnn_gradients(model),
    ):
        yield
