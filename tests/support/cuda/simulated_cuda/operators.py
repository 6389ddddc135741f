"""Give each operator a kernel for the CUDA dispatch key. Composite operators need none: they call the others."""

import torch

from simulated_cuda import load_library

OWN_KERNEL = {"empty", "empty_strided", "copy_", "_efficientzerotensor"}
"""Operators with a kernel of their own, in csrc/kernels.h or below."""
ANY_DEVICE = {
    *("as_strided", "view", "_reshape_alias", "unfold", "view_as_real", "view_as_complex"),
    *("resize_", "set_", "is_set_to", "native_dropout"),
}
"""Operators whose CPU kernel only changes metadata, or calls other operators."""
ANY_DEVICE_SPARSE = {
    *("_indices", "_values", "indices", "values", "_nnz", "sparse_dim", "dense_dim", "is_coalesced", "_coalesced_"),
    *("_sparse_coo_tensor_with_dims", "_sparse_coo_tensor_with_dims_and_tensors", "empty", "empty_like", "clone"),
    *("copy_", "copy_sparse_to_sparse_", "sparse_resize_", "sparse_resize_and_clear_", "resize_as_sparse_", "zero_"),
}
SOFTMAX = {"_softmax", "_log_softmax", "_softmax_backward_data", "_log_softmax_backward_data"}
CHOOSE_BY_DEVICE = ("aten::convolution", "aten::_convolution", "aten::convolution_backward")
"""Composite operators that would look for a kernel of CUDA's libraries."""

_ATEN = torch.library.Library("aten", "IMPL")


def register():
    """Register all kernels."""
    library = load_library()
    for name in (*_operators_of("CPU"), *CHOOSE_BY_DEVICE):
        if _base_name(name) in ANY_DEVICE and name != "aten::set_":  # that overload allocates
            library.register_unchanged(name.encode(), False)
        elif _base_name(name) in SOFTMAX:
            library.register_softmax(name.encode(), False)
        elif _base_name(name) not in OWN_KERNEL:
            library.register_on_host(name.encode(), False)
    for name in _operators_of("SparseCPU"):
        if _base_name(name) in ANY_DEVICE_SPARSE:
            library.register_unchanged(name.encode(), True)
        else:
            library.register_on_host(name.encode(), True)
    _ATEN.impl("_efficientzerotensor", torch.zeros, "CUDA")

    # Only CUDA has these. Recurrent cells always take them, and recurrent layers do without cuDNN.
    _ATEN.impl("_thnn_fused_lstm_cell", _lstm_cell, "CUDA")
    _ATEN.impl("_thnn_fused_lstm_cell_backward_impl", _lstm_cell_backward, "CUDA")
    _ATEN.impl("_thnn_fused_gru_cell", _gru_cell, "CUDA")
    _ATEN.impl("_thnn_fused_gru_cell_backward", _gru_cell_backward, "CUDA")
    _ATEN.impl("record_stream", lambda _tensor, _stream: None, "CUDA")


def _operators_of(key):
    return [name for name in torch._C._dispatch_get_registrations_for_dispatch_key(key) if name.startswith("aten::")]


def _base_name(name):
    return name.removeprefix("aten::").partition(".")[0]


def _lstm_cell(from_input, from_hidden, cell, input_bias=None, hidden_bias=None):
    if input_bias is not None:
        from_input, from_hidden = from_input + input_bias, from_hidden + hidden_bias
    i, f, g, o = (from_input + from_hidden).chunk(4, 1)
    i, f, g, o = i.sigmoid(), f.sigmoid(), g.tanh(), o.sigmoid()
    cell = f * cell + i * g
    return o * cell.tanh(), cell, torch.cat([i, f, g, o], 1)


def _lstm_cell_backward(d_hidden, d_cell, cell_before, cell, saved, has_bias):
    i, f, g, o = saved.chunk(4, 1)
    d_hidden = torch.zeros_like(cell) if d_hidden is None else d_hidden
    d_cell = torch.zeros_like(cell) if d_cell is None else d_cell
    d_cell = d_cell + d_hidden * o * (1 - cell.tanh().square())
    d_i, d_f = d_cell * g * i * (1 - i), d_cell * cell_before * f * (1 - f)
    d_g, d_o = d_cell * i * (1 - g * g), d_hidden * cell.tanh() * o * (1 - o)
    d_gates = torch.cat([d_i, d_f, d_g, d_o], 1)
    return d_gates, d_cell * f, d_gates.sum(0) if has_bias else None


def _gru_cell(from_input, from_hidden, hidden, input_bias=None, hidden_bias=None):
    if input_bias is not None:
        from_input, from_hidden = from_input + input_bias, from_hidden + hidden_bias
    input_r, input_z, input_n = from_input.chunk(3, 1)
    hidden_r, hidden_z, hidden_n = from_hidden.chunk(3, 1)
    r, z = (input_r + hidden_r).sigmoid(), (input_z + hidden_z).sigmoid()
    n = (input_n + r * hidden_n).tanh()
    return n + z * (hidden - n), torch.cat([r, z, n, hidden, hidden_n], 1)


def _gru_cell_backward(d_output, saved, has_bias):
    r, z, n, hidden, hidden_n = saved.chunk(5, 1)
    d_z = d_output * (hidden - n) * z * (1 - z)
    d_n = d_output * (1 - z) * (1 - n * n)
    d_r = d_n * hidden_n * r * (1 - r)
    d_input, d_hidden = torch.cat([d_r, d_z, d_n], 1), torch.cat([d_r, d_z, d_n * r], 1)
    d_biases = (d_input.sum(0), d_hidden.sum(0)) if has_bias else (None, None)
    return d_input, d_hidden, d_output * z, *d_biases
