"""Compute by basic operators in place of the fused kernels of recurrent layers or attention.

The axes of basic operators can be followed, their FLOPs are counted, and they can be differentiated twice.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

import torch
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel

from structlearn.torch_utils.attention import plain_attention_kernels
from structlearn.torch_utils.backend_precision import allow_rnn_gradients
from structlearn.torch_utils.restore_state import override_attribute, preserve_rng_state


@contextmanager
def unfused_kernels(model: nn.Module) -> Iterator[None]:
    """Turn off the fused kernels for attention and, if the model has any, for recurrent layers."""
    with plain_attention_kernels(), ExitStack() as stack:
        if any(isinstance(module, nn.RNNBase) for module in model.modules()):
            for backend in (torch.backends.mkldnn, torch.backends.cudnn):
                stack.enter_context(override_attribute(backend, "enabled", value=False))
        yield


def _add_bias(gates: Tensor, bias: Tensor | None) -> Tensor:
    return gates if bias is None else gates + bias


def _lstm_cell(
    from_input: Tensor, from_hidden: Tensor, cell: Tensor, bias_ih: Tensor | None = None, bias_hh: Tensor | None = None
) -> tuple[Tensor, ...]:
    gates = _add_bias(from_hidden, bias_hh) + _add_bias(from_input, bias_ih)
    input_gate, forget_gate, candidate, output_gate = gates.chunk(4, 1)
    cell = forget_gate.sigmoid() * cell + input_gate.sigmoid() * candidate.tanh()
    return output_gate.sigmoid() * cell.tanh(), cell, gates


def _gru_cell(
    from_input: Tensor, from_hidden: Tensor, state: Tensor, bias_ih: Tensor | None = None, bias_hh: Tensor | None = None
) -> tuple[Tensor, ...]:
    input_reset, input_update, input_new = _add_bias(from_input, bias_ih).chunk(3, 1)
    hidden_reset, hidden_update, hidden_new = _add_bias(from_hidden, bias_hh).chunk(3, 1)
    new = (input_new + hidden_new * (hidden_reset + input_reset).sigmoid()).tanh()
    return (state - new) * (hidden_update + input_update).sigmoid() + new, new


UNFUSED_CELLS: Final[dict[str, Callable[..., tuple[Tensor, ...]]]] = {
    "aten._thnn_fused_lstm_cell": _lstm_cell,
    "aten._thnn_fused_gru_cell": _gru_cell,
}
"""Replacements for CUDA's fused cells, which no switch turns off. Their last result stands in for the workspace of the
backward pass, so they are only for passes without gradients."""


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
