"""The units of a model: one table that learning rates, norms and pruning share.

A unit is an output of a layer that can be removed: an output row of a linear layer, a filter of a convolution, a cell
of an LSTM (Wolinski 2020, section 2.4.3), a column of an embedding. All its incoming parameters belong to it, its bias
included, and the scale and shift of the normalization that follows it.

| layer | its units | coupled with them |
|---|---|---|
| Linear, Bilinear | rows of the weight | bias |
| Conv1d/2d/3d | filters (axis 0) | bias |
| ConvTranspose1d/2d/3d | output channels (axis 1, group by group) | bias |
| Embedding, EmbeddingBag | columns | |
| transformers' Conv1D | columns; see :func:`build_unit_table` | bias |
| LSTM, GRU, RNN | cells, of each layer and direction; rows of projections | all gate rows, and their biases |
| MultiheadAttention | rows of the input projections | their biases |
| BatchNorm, InstanceNorm, GroupNorm, LayerNorm, PReLU | the units that they normalize (`fx_graph`) | |
| modules with a true attribute `follows` (switches) | units of the layer that they are part of, or of their input | |
| anything else with parameters | axis 0 of each tensor | |
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from math import prod
from typing import Final

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase

from structlearn.inspection.fx_graph import trace_input_units
from structlearn.torch_utils.transposed_linear import TransposedLinear

ROW_UNIT_LAYERS: Final = (nn.Linear, nn.Bilinear, nn.Conv1d, nn.Conv2d, nn.Conv3d)
TRANSPOSED_CONVOLUTIONS: Final = (nn.ConvTranspose1d, nn.ConvTranspose2d, nn.ConvTranspose3d)
COLUMN_UNIT_LAYERS: Final = (nn.Embedding, nn.EmbeddingBag)
NORM_LAYERS: Final = (_NormBase, nn.GroupNorm, nn.LayerNorm, nn.PReLU)


@dataclass
class UnitTable:
    """The consecutive indices of all units (neurons, channels, cells) of a model.

    Attributes:
        layers: The indices of each layer's units, by layer name.
        index: The unit index of each entry of each parameter, by parameter name: int64, in a shape that broadcasts to
            the parameter's. A linear layer's weight (n, m) has an index (n, 1).
    """

    layers: dict[str, range] = field(default_factory=dict)
    index: dict[str, Tensor] = field(default_factory=dict)

    def __len__(self) -> int:
        return max((numbers.stop for numbers in self.layers.values()), default=0)

    def add(self, layer: str, count: int) -> Tensor:
        """Append `count` units for a layer, and return their indices."""
        start = len(self)
        self.layers[layer] = range(start, start + count)
        return torch.arange(start, start + count, device="cpu")


def build_unit_table(model: nn.Module) -> UnitTable:
    """Return the table that assigns each entry of a model's parameters to a unit. Shared parameters appear once.

    The units of ``Conv1D`` are its outputs in a model that Alrao has untied. Elsewhere they are the entries of each
    tensor's first axis, as in the saved states of such models.
    """
    table, by_columns = UnitTable(), getattr(model, "untied", False)
    first = {parameter: name for name, parameter in reversed(list(model.named_parameters(remove_duplicate=False)))}
    norms: dict[str, nn.Module] = {}
    before: dict[str, Tensor | None] = {}
    last: Tensor | None = None
    for name, module in model.named_modules():
        parameters = {
            key: parameter
            for key, parameter in module.named_parameters(recurse=False)
            if first[parameter] == _join_name(name, key)
        }
        for key in [key for key, each in parameters.items() if each.dim() and not any(each.shape)]:  # a removed block's
            table.index[_join_name(name, key)] = torch.zeros(parameters.pop(key).shape, dtype=torch.int64, device="cpu")
        if not parameters:
            continue
        if isinstance(module, NORM_LAYERS) or getattr(module, "follows", False):
            norms[name], before[name] = module, last
            continue
        if by_columns and isinstance(module, TransposedLinear):
            numbers = table.add(name, module.nf)
            table.index |= {_join_name(name, key): numbers[None] if key == "weight" else numbers for key in parameters}
        else:
            _number_layer(table, name, module, parameters)
        last = _output_units(table, name, module)
    if norms:
        origins = trace_input_units(
            model, {name: _output_units(table, name, module) for name, module in model.named_modules()}
        )
        for name, module in norms.items():
            _assign_norm_units(
                table, name, module, (_parent_layer_units(table, name, model), origins.get(name), before[name])
            )
    return table


def _number_layer(table: UnitTable, name: str, module: nn.Module, parameters: Mapping[str, nn.Parameter]) -> None:
    """Number a layer's units, and record which of its parameters belong to them."""
    shape = {key: parameter.dim() for key, parameter in parameters.items()}
    if isinstance(module, nn.RNNBase):
        _number_recurrent(table, name, module, parameters)
    elif isinstance(module, COLUMN_UNIT_LAYERS):
        table.index[_join_name(name, "weight")] = table.add(name, module.embedding_dim).view(1, -1)
    elif isinstance(module, nn.MultiheadAttention):
        _number_attention(table, name, module, parameters)
    elif isinstance(module, TRANSPOSED_CONVOLUTIONS) and "weight" in parameters:
        numbers = table.add(name, module.out_channels)
        grouped = numbers.view(module.groups, 1, -1).expand(-1, module.in_channels // module.groups, -1)
        rows = numbers.view(1, -1) if module.groups == 1 else grouped.flatten(0, 1)
        table.index[_join_name(name, "weight")] = rows[(..., *[None] * (shape["weight"] - 2))]
        if "bias" in parameters:
            table.index[_join_name(name, "bias")] = numbers
    elif isinstance(module, ROW_UNIT_LAYERS) and "weight" in parameters:
        numbers = table.add(name, len(parameters["weight"]))
        for key, parameter in parameters.items():
            table.index[_join_name(name, key)] = _along_first_axis(numbers, parameter)
    else:  # one unit for each entry of axis 0, shared by a weight and a bias of equal size
        by_size: dict[int, Tensor] = {}
        for key, parameter in parameters.items():
            count = len(parameter) if parameter.dim() else 1
            if count not in by_size:
                by_size[count] = table.add(_join_name(name, key) if by_size or not name else name, count)
            table.index[_join_name(name, key)] = _along_first_axis(by_size[count], parameter)


def _number_recurrent(table: UnitTable, name: str, module: nn.RNNBase, parameters: Mapping[str, nn.Parameter]) -> None:
    """Number the cells of each layer and direction; torch stacks the gates of all cells along axis 0."""
    for layer in range(module.num_layers):
        for direction in ("", "_reverse")[: 1 + module.bidirectional]:
            suffix = f"_l{layer}{direction}"
            cells = table.add(_join_name(name, suffix[1:]), module.hidden_size)
            for stem in ("weight_ih", "weight_hh", "bias_ih", "bias_hh"):
                if (key := stem + suffix) in parameters:
                    gates = len(parameters[key]) // module.hidden_size
                    table.index[_join_name(name, key)] = _along_first_axis(cells.repeat(gates), parameters[key])
            if (key := "weight_hr" + suffix) in parameters:
                rows = table.add(_join_name(name, f"projection{suffix}"), len(parameters[key]))
                table.index[_join_name(name, key)] = _along_first_axis(rows, parameters[key])


def _number_attention(
    table: UnitTable, name: str, module: nn.MultiheadAttention, parameters: Mapping[str, nn.Parameter]
) -> None:
    """Number the rows of the projections of queries, keys and values, in this order, in one matrix or in three."""
    numbers = table.add(name, 3 * module.num_heads * module.head_dim)  # not `embed_dim`, once heads are pruned
    queries, keys, values = numbers.chunk(3)
    rows = {"q_proj_weight": queries, "k_proj_weight": keys, "v_proj_weight": values}
    columns = {"bias_k": keys, "bias_v": values}
    for key, parameter in parameters.items():
        index = columns[key].view(1, 1, -1) if key in columns else _along_first_axis(rows.get(key, numbers), parameter)
        table.index[_join_name(name, key)] = index


def _output_units(table: UnitTable, name: str, module: nn.Module) -> Tensor | None:
    """Return the units of a layer's output channels, in order, or None if it has none."""
    if isinstance(module, nn.MultiheadAttention):
        layers = [table.layers.get(_join_name(name, "out_proj"))]
    elif isinstance(module, nn.RNNBase):
        prefix = "projection_l" if getattr(module, "proj_size", 0) else "l"
        last = [f"{prefix}{module.num_layers - 1}{way}" for way in ("", "_reverse")[: 1 + module.bidirectional]]
        layers = [table.layers.get(_join_name(name, each)) for each in last]
    else:
        layers = [table.layers.get(name)]
    if not all(layers):
        return None
    return torch.cat(
        [torch.tensor(numbers, dtype=torch.int64, device="cpu") for numbers in layers if numbers is not None]
    )


def _parent_layer_units(table: UnitTable, name: str, model: nn.Module) -> Tensor | None:
    """Return the units of the layer that a `follows` module is part of, such as the BatchNorm of a switch."""
    whole = name.rpartition(".")[0]
    if not getattr(model.get_submodule(name), "follows", False):
        return None
    if isinstance(model.get_submodule(whole), NORM_LAYERS):
        return table.index[f"{whole}.weight"].flatten() if f"{whole}.weight" in table.index else None
    return _output_units(table, whole, model.get_submodule(whole)) if whole else None


def _assign_norm_units(table: UnitTable, name: str, module: nn.Module, candidates: tuple[Tensor | None, ...]) -> None:
    """Assign a normalization's scale and shift, or a switch's factor, to the units that it acts on.

    The candidates are, in this order: the units of the layer that the module is part of, those that the flow of values
    gives, and those of the last layer before it. The first candidate with as many units as the parameter has entries is
    used. Without one, the module gets units of its own.
    """
    for key, parameter in module.named_parameters(recurse=False):
        found = next((units for units in candidates if units is not None and len(units) == parameter.numel()), None)
        if found is None:
            known = table.layers.get(name)
            count = parameter.numel()
            found = torch.tensor(known, device="cpu") if known and len(known) == count else table.add(name, count)
        table.index[_join_name(name, key)] = found.view(parameter.shape)


def _along_first_axis(numbers: Tensor, parameter: Tensor) -> Tensor:
    """Return the numbers of axis 0's entries, in a shape that broadcasts to the parameter's."""
    return numbers.view(-1, *[1] * (parameter.dim() - 1)) if parameter.dim() else numbers.view(())


def _join_name(name: str, key: str) -> str:
    return f"{name}.{key}".strip(".")


def max_abs_per_unit(table: UnitTable, name: str, values: Tensor) -> Tensor:
    """Return the largest absolute value in `values` for each entry of the parameter's index; NaN propagates."""
    index = table.index[name]
    axes = [axis for axis in range(values.dim()) if index.shape[axis] == 1 < values.shape[axis]]
    size = prod(values.shape[axis] for axis in axes)
    return values.abs().amax(axes, keepdim=True) if axes and size else values.abs()
