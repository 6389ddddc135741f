"""Gradients of recurrent layers in evaluation mode, which cuDNN does not provide."""

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import nn


@contextmanager
def rnn_without_cudnn(model: nn.Module) -> Iterator[None]:
    """Disable cuDNN inside this context if the model has a recurrent layer."""
    before = torch.backends.cudnn.enabled
    torch.backends.cudnn.enabled = before and not any(isinstance(each, nn.RNNBase) for each in model.modules())
    try:
        yield
    finally:
        torch.backends.cudnn.enabled = before
