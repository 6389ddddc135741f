"""Trace torch's LSTM, GRU and RNN as single operators, so that an export takes sequences of any length.

``torch.export`` finds their output shapes by a Python loop over the steps, which fixes the length. While it traces,
they are replaced: for ONNX by that format's operators, and for pt2 by a placeholder that is then swapped for torch's.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import PackedSequence
from torch.overrides import TorchFunctionMode


class _Cell(NamedTuple):
    """How ONNX spells one of torch's cells."""

    operator: str
    gates: tuple[int, ...]
    """torch's gates in the order of ONNX."""
    activation: str = ""


_CELLS: Final = {
    "lstm": _Cell("LSTM", (0, 3, 1, 2)),
    "gru": _Cell("GRU", (1, 0, 2)),
    "rnn_tanh": _Cell("RNN", (0,), "Tanh"),
    "rnn_relu": _Cell("RNN", (0,), "Relu"),
}
_FUNCTIONS: Final = {getattr(torch, name): name for name in _CELLS}


def is_recurrent(model: nn.Module) -> bool:
    """Return whether a model has an LSTM, a GRU or an RNN."""
    return any(isinstance(module, nn.RNNBase) for module in model.modules())


# --- pt2 ---------------------------------------------------------------------------------------------------


@torch.library.custom_op("structlearn::recurrent", mutates_args=())
def _placeholder(
    cell: str, x: Tensor, states: list[Tensor], weights: list[Tensor], has_biases: bool, layers: int,
    dropout: float, train: bool, bidirectional: bool, batch_first: bool,
) -> list[Tensor]:  # fmt: skip
    state = states if cell == "lstm" else states[0]
    return list(getattr(torch, cell)(x, state, weights, has_biases, layers, dropout, train, bidirectional, batch_first))


@_placeholder.register_fake
def _placeholder_shapes(_: str, x: Tensor, states: list[Tensor], *options: Any) -> list[Tensor]:
    *_others, bidirectional, batch_first = options
    width = states[0].shape[2] * (2 if bidirectional else 1)
    if batch_first:  # with the strides of torch's result, on which a traced reshape may rely
        output = x.new_empty(x.shape[1], x.shape[0], width).transpose(0, 1)
    else:
        output = x.new_empty(x.shape[0], x.shape[1], width)
    return [output, *(state.new_empty(state.shape) for state in states)]


class Placeholders(TorchFunctionMode):
    """Traces recurrent layers as placeholders. Call :func:`replace_placeholders` on the program."""

    def __torch_function__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        """Replace the call of a recurrent layer on a tensor; a packed sequence has the weights one place later."""
        if func not in _FUNCTIONS or not isinstance(args[3], bool):
            return func(*args, **(kwargs or {}))
        x, state, weights, *options = args
        states = [state] if isinstance(state, Tensor) else list(state)
        return tuple(_placeholder(_FUNCTIONS[func], x, states, list(weights), *options))


def replace_placeholders(program: torch.export.ExportedProgram) -> None:
    """Put torch's own operators into a program, so that it runs without this package."""
    for module in program.graph_module.modules():
        if isinstance(module, torch.fx.GraphModule):
            for node in module.graph.find_nodes(op="call_function", target=torch.ops.structlearn.recurrent.default):
                cell, x, states, *others = node.args
                node.target = getattr(torch.ops.aten, cell).input
                node.args = (x, states if cell == "lstm" else states[0], *others)
                node.meta["val"] = tuple(node.meta["val"])
            module.recompile()


# --- ONNX --------------------------------------------------------------------------------------------------


class _OnnxOperators(TorchFunctionMode):
    """Traces recurrent layers as the operators of ONNX.

    These take padded sequences and their lengths. So a `PackedSequence` stays padded: its `data` are (T, batch, ...).
    Its `batch_sizes` are empty, so that ``pad_packed_sequence`` asks for the length 0 unless it has a `total_length`.
    """

    def __init__(self) -> None:
        super().__init__()
        self._lengths: dict[Tensor, Tensor] = {}
        """The lengths of each packed sequence, by its `batch_sizes`."""
        self._packed: PackedSequence | None = None
        """The input of the layer that is running, if it is packed."""

    def __torch_function__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        name = getattr(func, "__name__", "")
        if name.endswith("pack_padded_sequence"):
            return self._pack(*args)
        if name.endswith("pad_packed_sequence"):
            return self._pad(*args)
        if func not in _FUNCTIONS:
            return func(*args, **(kwargs or {}))
        if not _has_onnx_operator(args):
            if self._packed is not None:
                raise ValueError("packed sequences need a float32 layer without proj_size")
            return func(*args, **(kwargs or {}))
        lengths = None
        if self._packed is not None:
            lengths = _reorder(self._lengths[self._packed.batch_sizes], self._packed.unsorted_indices, 0).int()
        return _onnx_layers(_CELLS[_FUNCTIONS[func]], args, lengths)

    def _pack(self, x: Tensor, lengths: Tensor, batch_first: bool) -> tuple[Tensor, Tensor]:
        batch_sizes = lengths.new_zeros(0)
        self._lengths[batch_sizes] = lengths
        return x.transpose(0, 1) if batch_first else x, batch_sizes

    def _pad(
        self, x: Tensor, batch_sizes: Tensor, batch_first: bool, padding: float, total_length: int
    ) -> tuple[Tensor, Tensor]:
        lengths = self._lengths[batch_sizes]
        is_token = torch.arange(x.shape[0])[:, None] < lengths
        x = torch.where(is_token[(..., *[None] * (x.dim() - 2))], x, padding)
        if isinstance(total_length, int) and not total_length:  # up to the longest sequence
            x = x[is_token.any(1)]
        else:
            x = torch.cat([x, x.new_full((total_length, *x.shape[1:]), padding)])
            x = x.index_select(0, torch.arange(total_length))
        return x.transpose(0, 1) if batch_first else x, lengths

    def unpack_input(self, layer: Any, args: tuple[Any, ...]) -> tuple[Any, ...]:
        """Give a layer the padded sequences in their original order."""
        self._packed = args[0] if args and isinstance(args[0], PackedSequence) else None
        if self._packed is None:
            return args
        x = _reorder(self._packed.data, self._packed.unsorted_indices, 1)
        return x.transpose(0, 1) if layer.batch_first else x, *args[1:]

    def pack_output(self, layer: Any, _: object, result: Any) -> Any:
        """Return a layer's output in the form of its input."""
        packed, self._packed = self._packed, None
        if packed is None:
            return result
        output = result[0].transpose(0, 1) if layer.batch_first else result[0]
        return PackedSequence(_reorder(output, packed.sorted_indices, 1), *packed[1:]), result[1]


def _reorder(values: Tensor, indices: Tensor | None, axis: int) -> Tensor:
    return values if indices is None else values.index_select(axis, indices)


def _has_onnx_operator(args: Sequence[Any]) -> bool:
    """Return whether ONNX Runtime has a kernel for a call: it has no projections, and only float32."""
    x, state = args[:2]
    has_projection = not isinstance(state, Tensor) and state[0].shape[2] != state[1].shape[2]
    return x.dtype == torch.float32 and not has_projection


def _onnx_layers(cell: _Cell, args: Sequence[Any], lengths: Tensor | None) -> tuple[Tensor, ...]:
    """Return what ``torch.lstm`` and its siblings return for their arguments, by one operator for each layer."""
    x, state, weights, has_biases, layers, _, _, bidirectional, batch_first = args
    states = [state] if isinstance(state, Tensor) else list(state)
    directions, hidden, count = 2 if bidirectional else 1, states[0].shape[2], 4 if has_biases else 2
    attributes: dict[str, Any] = {"hidden_size": hidden, "direction": "bidirectional" if bidirectional else "forward"}
    if cell.activation:
        attributes["activations"] = [cell.activation] * directions
    if cell.operator == "GRU":
        attributes["linear_before_reset"] = 1
    rows = torch.cat([torch.arange(gate * hidden, (gate + 1) * hidden) for gate in cell.gates])
    x, finals = x.transpose(0, 1) if batch_first else x, []
    for layer in range(layers):
        own = weights[layer * directions * count : (layer + 1) * directions * count]
        of_input, of_state, *biases = (torch.stack(own[part::count]).index_select(1, rows) for part in range(count))
        initial = [each[layer * directions : (layer + 1) * directions] for each in states]
        output, *final = torch.onnx.ops.symbolic_multi_out(
            cell.operator,
            [x, of_input, of_state, torch.cat(biases, 1) if biases else None, lengths, *initial],
            attributes,
            dtypes=[x.dtype] * (1 + len(initial)),
            shapes=[(x.shape[0], directions, x.shape[1], hidden), *(each.shape for each in initial)],
        )
        x = output.transpose(1, 2).flatten(2)
        finals.append(final)
    return x.transpose(0, 1) if batch_first else x, *map(torch.cat, zip(*finals, strict=True))


@contextmanager
def onnx_operators(model: nn.Module) -> Iterator[None]:
    """Trace a model's recurrent layers as the operators of ONNX."""
    with ExitStack() as stack:
        if is_recurrent(model):
            mode = stack.enter_context(_OnnxOperators())
            for module in model.modules():
                if isinstance(module, nn.RNNBase):
                    stack.enter_context(module.register_forward_pre_hook(mode.unpack_input))
                    stack.enter_context(module.register_forward_hook(mode.pack_output, prepend=True))
        yield
