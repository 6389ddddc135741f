"""Set torch's backend precision flags, or change them temporarily and restore the user's settings afterwards.

`torch.backends.cudnn.flags` is no substitute: it sets all flags, and raises once a program has used `fp32_precision`.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import nn

from structlearn.torch_utils.restore_state import override_attribute


def set_tf32(*, allowed: bool) -> None:
    """Allow or forbid TF32 in cuBLAS and cuDNN, by the older and the newer switches: torch requires them to agree."""
    backends: Any = torch.backends
    backends.cuda.matmul.allow_tf32 = backends.cudnn.allow_tf32 = allowed
    for switch in (backends.cuda.matmul, backends.cudnn.conv, backends.cudnn.rnn):
        switch.fp32_precision = "tf32" if allowed else "ieee"


def matmul_uses_tf32() -> bool:
    """Return whether cuBLAS may use TF32. The older switch cannot be read once a program has set the newer one."""
    backends: Any = torch.backends
    return bool(backends.cuda.matmul.fp32_precision == "tf32")


@contextmanager
def full_precision() -> Iterator[None]:
    """Compute float32 at full precision, since the rounding of TF32 and bfloat16 kernels depends on layer sizes.

    cuDNN is disabled, because its TF32 flags cannot be reset to their default.
    """
    backends: Any = torch.backends
    with ExitStack() as stack:
        stack.enter_context(override_attribute(backends.cudnn, "enabled", value=False))
        for parent in (backends, backends.cudnn):  # first: a switch that is not set reads as its parent
            stack.enter_context(override_attribute(parent, "fp32_precision", "none"))
        for switch in (backends.cuda.matmul, backends.mkldnn.matmul, backends.mkldnn.conv, backends.mkldnn.rnn):
            stack.enter_context(override_attribute(switch, "fp32_precision", "ieee"))
        stack.callback(torch.set_float32_matmul_precision, torch.get_float32_matmul_precision())
        torch.set_float32_matmul_precision("highest")  # torch requires the older switch to agree
        yield


@contextmanager
def consistent_cudnn_switches() -> Iterator[None]:
    """Make cuDNN's `fp32_precision` flags agree with `allow_tf32`, which torch.export reads and otherwise fails on."""
    backends: Any = torch.backends
    with ExitStack() as stack:
        parents = [backends, backends.cudnn]
        leaves = [backends.cudnn.conv, backends.cudnn.rnn]
        for switches, precision in ((parents, "none"), (leaves, "tf32"), (leaves, "ieee")):
            try:
                _ = backends.cudnn.allow_tf32
            except RuntimeError:
                for switch in switches:
                    if switch.fp32_precision != precision:
                        stack.enter_context(override_attribute(switch, "fp32_precision", precision))
        yield


@contextmanager
def allow_rnn_gradients(model: nn.Module) -> Iterator[None]:
    """Disable cuDNN if the model has recurrent layers: its kernels have no backward pass in evaluation mode."""
    cudnn, is_recurrent = torch.backends.cudnn, any(isinstance(each, nn.RNNBase) for each in model.modules())
    with override_attribute(cudnn, "enabled", cudnn.enabled and not is_recurrent):
        yield
