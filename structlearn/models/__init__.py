"""Neural networks by name: those of the publications, and others common in their fields.

`build("vgg19", (3, 32, 32), 10, width=0.5)` gives a network; `MODELS` maps each name to its builder.

Every network is a `Net`: `features`, then the linear layer `head`, then `pool`. All layers are modules of torch,
except for MaxMin, binary units and WELDON's pooling, so that `torch.fx` can trace it. Options that all builders take:

- `width`: factor on all hidden sizes (channels, units, cells), rounded, at least 1.
- `activation`: a name in `activations.ACTIVATIONS`.
- `dropout`: rate before the output layer (`wideresnet28_10`: inside the blocks; transformers: in both places).

`build` also takes `norm`: "batch", "layer" or "none", in place of the published network's (see `norms.with_norm`).

`pooling="weldon"` replaces the mean over positions by WELDON's pooling of class scores.

`stem` picks the published form where there are two: "cifar" for small images, "imagenet", or "auto": the
latter if the image's shorter side has at least 96 pixels.

Weights come from torch's global generator (see `base.init_sequential`): seed it to get the same network again.

Example:
    >>> import torch
    >>> from structlearn import models
    >>> model = models.build("lenet", (1, 28, 28), 10, width=0.5)
    >>> model(torch.randn(4, 1, 28, 28)).shape
    torch.Size([4, 10])
"""

from collections.abc import Mapping
from functools import cache
from inspect import Parameter, signature
from typing import Any, Final, NamedTuple, Protocol

import torch

from structlearn.arguments.checks import check_choice, check_count
from structlearn.models.activations import ACTIVATIONS
from structlearn.models.alexnet import alexnet
from structlearn.models.base import Net, scale_width
from structlearn.models.binary_units import insert_binary_units
from structlearn.models.cnn import cnn, cvnn, lenet
from structlearn.models.densenet import densenet121
from structlearn.models.googlenet import googlenet
from structlearn.models.gpt import gpt
from structlearn.models.inception import small_inception
from structlearn.models.llama import llama
from structlearn.models.lstm import lstm
from structlearn.models.mlp import mlp
from structlearn.models.mobilenet import mobilenet_v1, mobilenet_v2
from structlearn.models.norms import Norm, with_norm
from structlearn.models.resnet import resnet18, resnet50, resnet101
from structlearn.models.vgg import vgg11, vgg16, vgg19
from structlearn.models.vit import vit
from structlearn.models.wideresnet import wideresnet28_10

__all__ = ["ACTIVATIONS", "MODELS", "Builder", "Fit", "Net", "build", "width_for"]

CLOSE: Final = 1e-5
"""The search for a factor on sizes ends when its two bounds are this close, relative to the upper one."""


class Builder(Protocol):
    """A function that makes a network for inputs of one shape; it may have further keyword options."""

    def __call__(
        self,
        input_shape: tuple[int, ...],
        outputs: int,
        *,
        width: float = ...,
        activation: str = ...,
        dropout: float = ...,
    ) -> Net:
        """Return a new network with initial weights."""


MODELS: Final[Mapping[str, Builder]] = {
    "mlp": mlp,
    "cvnn": cvnn,
    "cnn": cnn,
    "lenet": lenet,
    "alexnet": alexnet,
    "vgg11": vgg11,
    "vgg16": vgg16,
    "vgg19": vgg19,
    "googlenet": googlenet,
    "small_inception": small_inception,
    "mobilenet_v1": mobilenet_v1,
    "mobilenet_v2": mobilenet_v2,
    "resnet18": resnet18,
    "resnet50": resnet50,
    "resnet101": resnet101,
    "wideresnet28_10": wideresnet28_10,
    "densenet121": densenet121,
    "vit": vit,
    "lstm": lstm,
    "gpt": gpt,
    "llama": llama,
}


def build(
    name: str,
    input_shape: tuple[int, ...],
    outputs: int,
    *,
    norm: Norm | None = None,
    binarize: str | None = None,
    **options: Any,
) -> Net:
    """Return a new network by its name.

    Args:
        name: A key of `MODELS`.
        input_shape: Shape of one example: (channels, height, width), (features,) or, for text, (time,).
        outputs: Number of classes or targets; for text the size of the vocabulary.
        norm: The normalization of hidden layers; None: as the builder has it.
        binarize: The key `model.binarize` of a run, to load its weights. Without them, that layer acts as a ReLU.
        **options: The builder's keyword options.

    Raises:
        ValueError: an unknown name or option, or a shape or size that the network cannot take.
    """
    check_choice("model", name, MODELS)
    builder = MODELS[name]
    allowed = [p.name for p in signature(builder).parameters.values() if p.kind is Parameter.KEYWORD_ONLY]
    for option in options:
        check_choice(f"option of {name}", option, [*allowed, "norm"])
    if norm is not None and options.get("batch_norm", norm == "batch") != (norm == "batch"):
        raise ValueError(f"norm={norm!r} contradicts batch_norm={options['batch_norm']}; leave batch_norm out")
    if binarize is not None and name in {"vit", "gpt", "llama", "lstm"}:
        raise ValueError(f"binarize: it is for mlp and the convolutional networks, not for {name}; leave it out")
    net = builder(input_shape, outputs, **options)
    if norm is not None:
        net = with_norm(net, norm)
    if binarize is not None:
        insert_binary_units(net, binarize, net.head.weight.new_zeros(1, *input_shape))
    return net


class Fit(NamedTuple):
    """An option's value, and the number of parameters that the network then has."""

    value: Any
    parameters: int


def width_for(
    name: str, input_shape: tuple[int, ...], outputs: int, *, parameters: int, vary: str = "width", **options: Any
) -> Fit:
    """Return the width that brings a network nearest to a number of parameters.

    So networks with different activations, or from different families, can be compared at one size::

        width, count = width_for("vgg11", (3, 32, 32), 10, parameters=600_000, activation="maxmin")

    Args:
        name: A key of `MODELS`.
        input_shape: As for :func:`build`.
        outputs: As for :func:`build`.
        parameters: The number of parameters to reach.
        vary: The option that is multiplied by the factor: `width` for all sizes, or an option for some of them, such as
            `channels` of the cnn, which leaves its hidden linear layers as they are.
        **options: The builder's other options, and the first value of `vary` if it is not the default.

    Raises:
        ValueError: as for :func:`build`; `vary` holds no sizes; the smallest network has more parameters.
    """
    check_choice("model", name, MODELS)
    check_count("parameters", parameters)
    defaults = {each.name: each.default for each in signature(MODELS[name]).parameters.values()}
    check_choice(f"option of {name} to vary", vary, defaults)
    start = options.pop(vary, defaults[vary])

    @cache
    def fit_at(factor: float) -> Fit:
        value: Any = (
            start * factor if isinstance(start, float | int) else tuple(scale_width(size, factor) for size in start)
        )
        with torch.device("meta"):
            model = build(name, input_shape, outputs, **options, **{vary: value})
        return Fit(value, sum(each.numel() for each in model.parameters()))

    if not isinstance(start, float | int | tuple | list) or not start:
        raise ValueError(
            f"vary={vary!r} of {name} is {start!r}, which is no size that a factor can change; use 'width'"
        )
    low, high = 1e-6, 1.0
    if fit_at(low).parameters > parameters:
        raise ValueError(
            f"{name} cannot have {parameters} parameters: with {vary} at its smallest it has {fit_at(low).parameters}; "
            f"ask for more, or make other sizes smaller"
        )
    while fit_at(high).parameters < parameters:
        low, high = high, 2 * high
    while high - low > CLOSE * high:
        middle = (low + high) / 2
        low, high = (middle, high) if fit_at(middle).parameters < parameters else (low, middle)
    return min(fit_at(low), fit_at(high), key=lambda fit: abs(fit.parameters - parameters))
