"""Loading the weights of the same networks from torchvision and timm, by translating their layer names.

Both libraries publish trained weights for the ImageNet networks of this package. Their layers come in the same order as
ours, under other names.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from torch import Tensor, nn

type Names = Callable[[int], Iterator[str]]
"""Gives the names of a network's layers in order, for the number of linear layers at its end."""

COUNT: Final = "num_batches_tracked"
GOOGLENET_EPS: Final = 1e-3
"""The BatchNorm epsilon of torchvision's GoogLeNet. Ours has torch's default."""


def from_published(name: str, model: nn.Module, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Rename the `state_dict` of a torchvision or timm network to the layer names used here.

    Args:
        name: A key of `MODELS`.
        model: The network of that name.
        tensors: The other network's `state_dict()`.

    Returns:
        The weights in their original shapes; empty if they belong to a different network.
    """
    # Weights of torchvision's DenseNet are published with names from before the layers were renamed.
    given = {re.sub(r"(denselayer\d+\.[a-z]+)\.", r"\1", key): value for key, value in tensors.items()}
    given = {key: value for key, value in given.items() if not key.startswith(("aux1.", "aux2."))}  # of GoogLeNet
    modules = {key: each for key, each in model.named_modules() if [*each.parameters(recurse=False)]}
    linear = sum(isinstance(each, nn.Linear) for each in modules.values())
    there = {_layer_name(key) for key in given}
    for names in PUBLISHED.get(name, ()):
        theirs = [*names(linear)]
        if len(theirs) == len(modules) and there <= {*theirs, *names(3)}:
            ours = dict(zip(theirs, modules, strict=True))
            found = {
                f"{ours[_layer_name(key)]}.{key.rpartition('.')[2]}": key for key in given if _layer_name(key) in ours
            }
            return {key: _adjust_for_eps(name, key, given[theirs]) for key, theirs in found.items()}
    return {}


def _layer_name(key: str) -> str:
    return key.rpartition(".")[0]


def _adjust_for_eps(name: str, key: str, value: Tensor) -> Tensor:
    """Adjust a tensor for a different BatchNorm epsilon, so that both networks compute the same function."""
    if name == "googlenet" and key.endswith("running_var"):
        return value + (GOOGLENET_EPS - nn.BatchNorm2d(1).eps)
    return value


# --- names, in the order in which our networks register their layers -------------------------------------


def _resnet_names(depths: tuple[int, ...], convolutions: int) -> Names:
    def names(_: int) -> Iterator[str]:
        yield from ("conv1", "bn1")
        for stage, depth in enumerate(depths, 1):
            for block in (f"layer{stage}.{number}" for number in range(depth)):
                yield from (
                    f"{block}.{kind}{number}" for number in range(1, convolutions + 1) for kind in ("conv", "bn")
                )
                if block.endswith(".0") and (stage > 1 or convolutions == 3):
                    yield from (f"{block}.downsample.0", f"{block}.downsample.1")
        yield "fc"

    return names


def _vgg_names(depths: tuple[int, ...], ends: tuple[str, str, str]) -> Names:
    def names(linear: int) -> Iterator[str]:
        index = 0
        for depth in depths:
            for _ in range(depth):  # convolution, BatchNorm, activation
                yield from (f"features.{index}", f"features.{index + 1}")
                index += 3
            index += 1
        yield from ends[-linear:]

    return names


def _densenet_names(_: int) -> Iterator[str]:
    yield from ("features.conv0", "features.norm0")
    for block, depth in enumerate((6, 12, 24, 16), 1):
        if block > 1:
            yield from (f"features.transition{block - 1}.{kind}" for kind in ("norm", "conv"))
        for layer in (f"features.denseblock{block}.denselayer{number}" for number in range(1, depth + 1)):
            yield from (f"{layer}.{part}" for part in ("norm1", "conv1", "norm2", "conv2"))
    yield from ("features.norm5", "classifier")


def _alexnet_names(_: int) -> Iterator[str]:
    yield from (f"features.{index}" for index in (0, 3, 6, 8, 10))
    yield from (f"classifier.{index}" for index in (1, 4, 6))


def _googlenet_names(_: int) -> Iterator[str]:
    blocks = [f"conv{number}" for number in (1, 2, 3)]
    for module in ("3a", "3b", "4a", "4b", "4c", "4d", "4e", "5a", "5b"):
        parts = ("branch1", "branch2.0", "branch2.1", "branch3.0", "branch3.1", "branch4.1")
        blocks += [f"inception{module}.{part}" for part in parts]
    yield from (f"{block}.{kind}" for block in blocks for kind in ("conv", "bn"))
    yield "fc"


def _mobilenet_names(_: int) -> Iterator[str]:
    yield from ("features.0.0", "features.0.1")
    for block in range(1, 18):
        parts = ("0.0", "0.1", "1", "2") if block == 1 else ("0.0", "0.1", "1.0", "1.1", "2", "3")
        yield from (f"features.{block}.conv.{part}" for part in parts)
    yield from ("features.18.0", "features.18.1", "classifier.1")


def _mobilenet_timm_names(_: int) -> Iterator[str]:
    yield from ("conv_stem", "bn1")
    for stage, depth in enumerate((1, 2, 3, 4, 3, 3, 1)):
        parts = (
            ("conv_pw", "bn1", "conv_dw", "bn2", "conv_pwl", "bn3") if stage else ("conv_dw", "bn1", "conv_pw", "bn2")
        )
        yield from (f"blocks.{stage}.{block}.{part}" for block in range(depth) for part in parts)
    yield from ("conv_head", "bn2", "classifier")


_VGG_ENDS: Final = (("classifier.0", "classifier.3", "classifier.6"), ("pre_logits.fc1", "pre_logits.fc2", "head.fc"))

PUBLISHED: Final[Mapping[str, tuple[Names, ...]]] = {
    "alexnet": (_alexnet_names,),
    "vgg11": tuple(_vgg_names((1, 1, 2, 2, 2), ends) for ends in _VGG_ENDS),
    "vgg16": tuple(_vgg_names((2, 2, 3, 3, 3), ends) for ends in _VGG_ENDS),
    "vgg19": tuple(_vgg_names((2, 2, 4, 4, 4), ends) for ends in _VGG_ENDS),
    "googlenet": (_googlenet_names,),
    "mobilenet_v2": (_mobilenet_names, _mobilenet_timm_names),
    "resnet18": (_resnet_names((2, 2, 2, 2), 2),),
    "resnet50": (_resnet_names((3, 4, 6, 3), 3),),
    "resnet101": (_resnet_names((3, 4, 23, 3), 3),),
    "densenet121": (_densenet_names,),
}
"""For each network the names in torchvision, then those in timm where they differ."""
