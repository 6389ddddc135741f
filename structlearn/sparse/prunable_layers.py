"""Find the layers whose individual weights can be pruned."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from torch import Tensor, nn

from structlearn.alrao import Heads
from structlearn.arguments.checks import check_choice
from structlearn.structure import Cut
from structlearn.torch_utils.model_traits import model_traits
from structlearn.torch_utils.reductions import upcast
from structlearn.torch_utils.transposed_linear import TransposedLinear

PRUNABLE_TYPES: Final = (
    nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d, nn.ConvTranspose1d, nn.ConvTranspose2d, nn.ConvTranspose3d, Heads,
    TransposedLinear,
)  # fmt: skip
MASK_ATTRIBUTE: Final = "sparsity_mask"
"""Name of a pruned layer's attribute that is 1 where a weight is kept, and 0 elsewhere."""

ByLayer = dict[str, Tensor]
"""Scores or masks by layer name, on the CPU, shaped like the layers' weights."""


@dataclass(frozen=True)
class PrunableLayer:
    """A linear layer, a convolution, or attention's input projection. All of Alrao's output layers have one mask.

    Attributes:
        module: The layer.
        path: Name of its weight among the model's parameters.
    """

    module: nn.Module
    path: str

    @property
    def weight(self) -> Tensor:
        """The parameter."""
        return masked_weight(self.module)

    @property
    def skipped(self) -> int:
        """Number of leading weight axes that a mask lacks: 1 for Alrao's heads, otherwise 0."""
        return copy_axes(self.module)

    @property
    def shape(self) -> tuple[int, ...]:
        """Shape of a mask."""
        return tuple(self.weight.shape[self.skipped :])

    def copies(self, values: Tensor) -> Tensor:
        """Return values in the weight's shape as (copies of the layer, *shape of a mask)."""
        return values if self.skipped else values[None]

    def squares(self) -> float:
        """Return the sum of the squared weights of one copy."""
        weights = self.copies(upcast(self.weight.detach()))
        return float(weights.square().sum()) / len(weights)

    def select(self, cut: Cut, values: Tensor) -> Tensor:
        """Cut values that broadcast to a mask as the weight was cut."""
        return cut.select(self.path, values[None])[0] if self.skipped else cut.select(self.path, values)


def copy_axes(layer: nn.Module) -> int:
    """Return the number of leading weight axes along which copies of a layer are stacked."""
    return 1 if isinstance(layer, Heads) else 0


def prunable_layers(
    model: nn.Module, names: Iterable[str] | None = None, *, attention: bool = False
) -> dict[str, PrunableLayer]:
    """Return the layers that have trainable weights, named as they are without Alrao. A shared weight is listed once.

    Without `names`, a layer that shares its weight with an embedding is left out. The projection of queries, keys
    and values in `nn.MultiheadAttention` has that module's name, and is included with `attention`.

    Raises:
        ValueError: there is no such layer, or a name is unknown.
    """
    paths = {parameter: path for path, parameter in model.named_parameters() if parameter.requires_grad}
    found = {}
    for name, module in model_traits(model).model.named_modules():
        weight = dict(module.named_parameters(recurse=False)).get(_weight_name(module))
        is_prunable = isinstance(module, PRUNABLE_TYPES) or (attention and isinstance(module, nn.MultiheadAttention))
        if is_prunable and weight is not None and weight.numel() and weight in paths:
            found[name] = PrunableLayer(module, paths.pop(weight))
    if names is None:
        tied = {each.weight for each in model.modules() if isinstance(each, nn.Embedding | nn.EmbeddingBag)}
        found = {name: layer for name, layer in found.items() if layer.weight not in tied}
    if not found:
        raise ValueError("it prunes trainable weights of linear layers and convolutions, and this network has none")
    if names is None:
        return found
    wanted = [names] if isinstance(names, str) else list(names)
    for name in wanted:
        check_choice("layer to prune", name, found)
    return {name: layer for name, layer in found.items() if name in wanted}


def masked_weight(layer: nn.Module) -> Tensor:
    """Return the parameter that a layer's mask is for."""
    return layer.get_parameter(_weight_name(layer))


def _weight_name(layer: nn.Module) -> str:
    return "in_proj_weight" if isinstance(layer, nn.MultiheadAttention) else "weight"


def apply_layer_mask(layer: nn.Module, weight: Tensor) -> Tensor:
    """Apply a layer's mask, if it has one, to a tensor that replaces its weight for one forward pass."""
    mask: Tensor | None = layer.__dict__.get(MASK_ATTRIBUTE)
    return weight if mask is None else weight * mask.to(weight)
