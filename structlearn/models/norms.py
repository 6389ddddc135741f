"""The `norm` option of the models: BatchNorm, LayerNorm or no normalization."""

from typing import Final, Literal, get_args

import torch
from torch import nn

from structlearn.arguments.checks import check_choice
from structlearn.models.base import Block, Net
from structlearn.models.transformer import Transformer

type Norm = Literal["batch", "layer", "none"]
BATCH_NORMS: Final = (nn.BatchNorm1d, nn.BatchNorm2d)


def with_norm(net: Net, norm: Norm) -> Net:
    """Replace the normalization of a new network in place. No random numbers are drawn, so its weights stay the same.

    If the network has BatchNorms, they are replaced and all layers keep their names. Otherwise the norm is inserted
    after each hidden linear layer and convolution.

    "layer" normalizes each sample separately over all units of the layer, and in a feature map also over all positions
    (Ba and others 2016). Scale and shift are per channel, so that images may have any size: for feature maps it is
    `GroupNorm(1, channels)`.

    Raises:
        ValueError: the norm is unknown, or the network cannot take one.
    """
    check_choice("norm", norm, get_args(Norm.__value__))
    if any(isinstance(layer, nn.RMSNorm) for layer in net.modules()):
        raise ValueError(f"norm: got {norm!r}, but llama always has RMSNorm; leave it out")
    if any(isinstance(layer, Transformer) for layer in net.modules()):
        check_choice("norm of a transformer", norm, ("layer",))
        return net
    if not any(isinstance(layer, BATCH_NORMS) for layer in net.modules()):
        if norm == "none":
            return net
        net.features = _with_batch_norms(net.features)
    if norm != "batch":
        for name, layer in list(net.named_modules()):
            if isinstance(layer, BATCH_NORMS):
                net.set_submodule(name, _layer_norm(layer) if norm == "layer" else nn.Identity())
    if norm == "none":
        _init_without_norms(net)
    return net


def _with_batch_norms(features: nn.Sequential) -> nn.Sequential:
    """Return the layers with a BatchNorm after each linear layer and convolution."""
    if any(isinstance(layer, nn.RNNBase) for layer in features.modules()):
        raise ValueError("norm: a recurrent network has no place for one inside its cells; leave it out")
    found = nn.Sequential()
    for layer in features:
        found.append(layer)
        if isinstance(layer, nn.Linear):
            found.append(nn.BatchNorm1d(layer.out_features))
        elif isinstance(layer, nn.Conv2d):
            found.append(nn.BatchNorm2d(layer.out_channels))
    return found


def _layer_norm(instead: nn.BatchNorm1d | nn.BatchNorm2d) -> nn.Module:
    units = instead.num_features
    return nn.LayerNorm(units) if isinstance(instead, nn.BatchNorm1d) else nn.GroupNorm(1, units)


@torch.no_grad()
def _init_without_norms(net: Net) -> None:
    """Compensate for the removed BatchNorms: add biases for their shifts, and scale down the residual branches.

    With Kaiming init each of L residual blocks would double the variance. With the last weights of each branch
    divided by sqrt(L), all blocks together multiply it by a bounded factor (Hayou and others 2021).
    """
    for layer in net.modules():
        if isinstance(layer, nn.Conv2d) and layer.bias is None:
            layer.bias = nn.Parameter(layer.weight.new_zeros(layer.out_channels))
    blocks = [block for block in net.modules() if isinstance(block, Block)]
    for block in blocks:
        *_, last = (layer for layer in block.branch.modules() if isinstance(layer, nn.Conv2d))
        last.weight.div_(len(blocks) ** 0.5)
