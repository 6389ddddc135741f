"""Constant factors on residual branches, which keep activations bounded at any depth (Hayou 2021)."""

from collections import Counter
from collections.abc import Callable, Mapping
from math import log, sqrt
from typing import Final

import torch
from torch import nn

from structlearn.arguments.checks import check_choice
from structlearn.initialisation.find_layers import LINEAR_LAYERS, NORM_LAYERS
from structlearn.models.base import Block

SCALES: Final[Mapping[str, Callable[[int, int], float]]] = {
    "none": lambda _place, _blocks: 1.0,
    "stable": lambda _place, blocks: 1 / sqrt(blocks),
    "decreasing": lambda place, _blocks: 1 / (sqrt(place) * log(place + 1)),
}
"""A block's factor, given its position (from 1) and the number of blocks. The squared factors of `stable` add up to 1,
and those of `decreasing` to less than 3.4.
"""


def scale_residuals(network: nn.Module, scale: str = "stable") -> nn.Module:
    """Set the factor on the branch of each residual block, in place; return the network.

    For L blocks, "stable" is 1 / √L, and "decreasing" is 1 / (√l log(l + 1)) for block l. The factors are not in the
    ``state_dict``: set them again before you load one, or call :func:`fold_residuals` before you save it. A run's
    export folds them, and a run that starts from ``model.weights`` begins with the same function under any scale.

    Args:
        network: A network whose blocks are :class:`structlearn.models.base.Residual`, or of another `Block`.
        scale: One of `SCALES`.

    Raises:
        ValueError: there is no such block, or a branch ends in nothing that its factor can be folded into.
    """
    check_choice("residual scale", scale, SCALES)
    blocks = _residual_blocks(network)
    if not blocks and scale != "none":
        raise ValueError(
            "the network has no residual block whose branch can be scaled; build its blocks with "
            "structlearn.models.base.Residual(branch, shortcut, activation), or leave the scale out"
        )
    uses = Counter(parameter for _, parameter in network.named_parameters(remove_duplicate=False))
    for name, block in blocks.items() if scale != "none" else ():
        if any(uses[parameter] > 1 for parameter in _last_layer_parameters(name, block)):
            raise ValueError(
                f"the last layer in the branch of the block {name} stands at several places of the network, so no "
                f"factor can be folded into it; give each block layers of its own, or leave the scale out"
            )
    for position, block in enumerate(blocks.values(), 1):
        block.factor = SCALES[scale](position, len(blocks))
    return network


@torch.no_grad()
def fold_residuals(network: nn.Module) -> nn.Module:
    """Fold each block's factor into the last layer of its branch, in place. The model's outputs do not change."""
    for name, block in _residual_blocks(network).items():
        if block.factor != 1:
            for parameter in _last_layer_parameters(name, block):
                parameter.mul_(block.factor)
            block.factor = 1.0
    return network


@torch.no_grad()
def unfold_residuals(network: nn.Module) -> None:
    """Divide the last layer of each branch by its block's factor, after loading weights with folded factors."""
    for name, block in _residual_blocks(network).items():
        if block.factor != 1:
            for parameter in _last_layer_parameters(name, block):
                parameter.div_(block.factor)


def _residual_blocks(network: nn.Module) -> dict[str, Block]:
    return {name: each for name, each in network.named_modules() if isinstance(each, Block)}


def _last_layer_parameters(name: str, block: Block) -> list[nn.Parameter]:
    """Return the weight and the bias of the layer that a block's branch ends in; dropout may follow it."""
    layer = block.branch
    while isinstance(layer, nn.Sequential) and (acting := [each for each in layer if not _commutes_with_scaling(each)]):
        layer = acting[-1]
    if not isinstance(layer, (*LINEAR_LAYERS, *NORM_LAYERS)) or not isinstance(layer.weight, nn.Parameter):
        raise ValueError(  # noqa: TRY004 - the network is at fault, not an argument's type
            f"the branch of the block {name} ends in {type(layer).__name__}, which has no weights to fold a factor "
            f"into; make it an nn.Sequential that ends in a linear layer, a convolution or a normalisation with scales"
        )
    return list(layer.parameters(recurse=False))


def _commutes_with_scaling(module: nn.Module) -> bool:
    return isinstance(module, nn.Identity | nn.Dropout | nn.Dropout1d | nn.Dropout2d | nn.Dropout3d)
