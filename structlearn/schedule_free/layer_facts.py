"""What `auto` has found out about each parameter at the start of its training."""

import math
from bisect import bisect_left
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from statistics import median
from typing import Final, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.utils.parametrize import ParametrizationList

from structlearn.inspection.trained_layers import Verdict, declared_layers, judge_layers, named_layers
from structlearn.schedule_free.row_count import own_matrices
from structlearn.torch_utils.shards import full_tensor
from structlearn.torch_utils.transposed_linear import TransposedLinear, input_axis

_KNOWN_LAYOUTS: Final = (
    nn.Linear,
    TransposedLinear,
    nn.RNNBase,
    nn.RNNCellBase,
    nn.MultiheadAttention,
    ParametrizationList,
)
"""Any other layer may store its matrix either way round, so the longer side counts as its inputs."""
TABLE_ASPECT: Final = 8
"""Such a matrix may be a table if it is so many times longer than wide. Mixing a table's rows makes it overfit."""


@dataclass
class ParameterFacts:
    """A parameter's initial size, and the verdict on its layer, as plain data."""

    is_trained: bool
    reason: str
    is_frozen: bool
    """Whether it has never been among the parameters that take steps."""
    is_table: bool = False
    """Whether it is an embedding table that no other layer uses as a matrix."""
    scale: float = 0.0
    """The root mean square of a matrix or table; 0 for other parameters."""
    width: int = 0
    """The shorter side of a matrix; 0 for other parameters."""
    inputs: int = 0
    """The input features or channels of a matrix, or the rows of a table."""
    size: int = 0
    fan_in: int = 0
    """The weights of one output of a matrix or a convolution; 0 for other parameters, such as a stack of experts."""
    is_kernel: bool = False
    """Whether it is a convolution's."""
    may_be_table: bool = False
    """Whether it is a long and thin matrix of a custom layer, as the factors of a product are."""
    rate_factor: float = 1.0
    """A factor on the rule's rate, with which a training that began at another rate keeps it."""


class TypicalWeights(NamedTuple):
    """The typical matrix of some layers. The defaults stand in where they have none."""

    scale: float = 0.05
    """The median root mean square."""
    width: int = 1
    """The shorter side of the matrix that holds the median weight."""
    matrices: int = 1
    """The number of matrices."""


def layer_name(parameter_name: str) -> str:
    """Return the name of the module that holds a parameter."""
    return parameter_name.rpartition(".")[0]


def choose_verdicts(
    model: nn.Module, *, declared: bool | Collection[str] | None, pretrained: bool | None
) -> dict[str, Verdict]:
    """Return the verdict on each layer: as the user has declared it to `auto`, or else the detector's."""
    if declared is None:
        return judge_layers(model, pretrained=pretrained)
    reason = "declared by the option pretrained"
    if isinstance(declared, bool):
        return dict.fromkeys(named_layers(model), Verdict(declared, reason))
    trained = declared_layers(model, declared)
    return {name: Verdict(name in trained, reason) for name in named_layers(model)}


def collect_facts(model: nn.Module, verdicts: dict[str, Verdict]) -> dict[str, ParameterFacts]:
    """Return the facts of each parameter, by name. Collective for a sharded model."""
    matrices = {weight for layer in model.modules() for weight in own_matrices(layer) if weight.numel()}
    embeddings = [layer for layer in model.modules() if isinstance(layer, nn.Embedding | nn.EmbeddingBag)]
    tables = {weight for layer in embeddings for weight in layer.parameters(recurse=False)} - matrices
    layers = {weight: layer for layer in model.modules() for weight in own_matrices(layer)}
    collected = {}
    for name, parameter in model.named_parameters():
        facts = collected[name] = ParameterFacts(*verdicts[layer_name(name)], is_frozen=not parameter.requires_grad)
        facts.is_table, facts.size = parameter in tables, parameter.numel()
        if parameter in matrices:
            facts.width = min(len(parameter), parameter.shape[1:].numel())
            is_custom = parameter.dim() == 2 and not isinstance(layers[parameter], _KNOWN_LAYOUTS)
            facts.fan_in = max(parameter.shape) if is_custom else _fan_in(parameter, layers[parameter])
            facts.may_be_table = is_custom and facts.fan_in >= TABLE_ASPECT * facts.width
            facts.is_kernel = facts.fan_in > 0 and parameter.dim() > 2
        if parameter in matrices or facts.is_table:
            facts.inputs = parameter.shape[0 if facts.is_table else 1]
            facts.scale = _root_mean_square(parameter)
    return collected


def _fan_in(weight: Tensor, layer: nn.Module) -> int:
    if weight.dim() == 2:
        return weight.shape[input_axis(layer)]
    return weight.shape[1:].numel() if hasattr(layer, "kernel_size") else 0


@torch.no_grad()
def _root_mean_square(weight: Tensor) -> float:
    if weight.is_meta or not weight.is_floating_point():
        return 0.0
    scale = float(full_tensor(weight).float().square().mean().sqrt())
    return scale if math.isfinite(scale) else 0.0


def rounded_scale(scale: float) -> float:
    """Return two digits, so that a rate does not depend on how a device rounds."""
    return float(f"{scale:.2g}")


def find_adapters(facts_of: Mapping[Tensor, ParameterFacts]) -> list[Tensor]:
    """Return the matrices of new adapters in a trained model, given the parameters in the model's order.

    An adapter is a matrix that narrows, and one that widens again. That begins at zero, as in LoRA, or trained matrices
    follow it.
    """
    matrices = [(weight, facts) for weight, facts in facts_of.items() if facts.width]
    trained = [position for position, (_, facts) in enumerate(matrices) if facts.is_trained]
    if not trained:
        return []
    adapters = []
    for position, ((first, down), (second, up)) in enumerate(pairwise(matrices)):
        is_new_bottleneck = down.inputs > down.width == up.inputs == up.width and not (down.is_trained or up.is_trained)
        if is_new_bottleneck and (not up.scale or trained[0] < position < trained[-1]):
            adapters += [first, second]
    return adapters


def median_width(sizes: list[tuple[int, int]]) -> int:
    """Return the width of the matrix that holds the median weight, given each one's width and number of weights."""
    sizes = sorted(sizes)
    totals = list(accumulate(weights for _, weights in sizes))
    return sizes[bisect_left(totals, totals[-1] / 2)][0]


def typical_inputs(members: Sequence[ParameterFacts]) -> int:
    """Return the typical number of inputs of those matrices that are neither frozen nor zero; 1 if there are none."""
    sizes = [(facts.inputs, facts.size) for facts in members if facts.width and facts.scale and not facts.is_frozen]
    return median_width(sizes) if sizes else 1


def typical_weights(members: Sequence[ParameterFacts]) -> TypicalWeights:
    """Return the typical scale and width of some parameters' matrices. Frozen ones count only if all are frozen."""
    members = [facts for facts in members if not facts.is_frozen] or members
    matrices = [facts for facts in members if facts.width]
    scales = [facts.scale for facts in matrices if facts.scale]
    if not scales:
        return TypicalWeights()
    width = median_width([(facts.width, facts.size) for facts in matrices])
    return TypicalWeights(scale=rounded_scale(median(scales)), matrices=len(matrices), width=width)
