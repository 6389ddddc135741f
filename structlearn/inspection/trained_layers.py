"""Tells from a model's weights which of its layers are trained, and which are new. All methods ask this detector.

A layer is a module that holds parameters itself. It is judged in this order:

1. It is trained if a weight matrix has a stronger direction than independent draws can have, or if it is a BatchNorm
   that has seen data and has left its initial values. So is the layer before such a BatchNorm, unless it was replaced.
2. It is new if its values look as an initializer leaves them. Trained weights can look random, so its bias must too.
3. Otherwise it follows a neighbor. This happens to normalizations, and to matrices that are too small to show either.
"""

import math
from collections.abc import Collection, Iterable
from fnmatch import fnmatchcase
from itertools import pairwise, takewhile
from typing import Final, NamedTuple

import torch
from torch import Tensor, nn

from structlearn.inspection.is_pretrained import is_constant, readable_parameters, sign_of_training
from structlearn.torch_utils.shards import full_tensor

MIN_NORMAL_SAMPLE: Final = 4096
"""A smaller matrix often passes for normal draws even when it is trained."""
MAX_SAMPLE: Final = 2**16
STANDARD_ERRORS: Final = 4.0
"""A statistic matches an initializer within so many of its standard errors."""
NORMAL_KURTOSES: Final = (3.0, 2.366)
"""The kurtosis of a normal distribution, and of one that is truncated at two standard deviations."""


class Verdict(NamedTuple):
    """Whether a layer is trained, with the reason in words for the user."""

    is_trained: bool
    reason: str


_INITIAL: Final = Verdict(is_trained=False, reason="its values look like an initialization")
_NO_SIGN: Final = Verdict(is_trained=False, reason="it shows no sign of training")
_DECLARED: Final = Verdict(is_trained=True, reason="the model was given as pretrained")


def named_layers(model: nn.Module) -> dict[str, nn.Module]:
    """Return the modules that hold parameters themselves, by name."""
    return {name: module for name, module in model.named_modules() if list(module.parameters(recurse=False))}


def judge_layers(model: nn.Module, *, pretrained: bool | None = None) -> dict[str, Verdict]:
    """Return a verdict on each layer, by name. Collective for a sharded model.

    Args:
        model: The model.
        pretrained: What is known of the model as a whole. True: some layers are trained; False: none is.
    """
    layers = named_layers(model)
    if pretrained is False:
        return dict.fromkeys(layers, Verdict(is_trained=False, reason="the model was given as untrained"))
    signs = {name: sign_of_training(name, layer) for name, layer in layers.items()}
    shows_training = any(signs.values())
    if not shows_training and not pretrained:
        return dict.fromkeys(layers, _NO_SIGN)

    for name, after in pairwise(layers):
        if signs[after] and hasattr(layers[after], "num_batches_tracked") and _exceeds_default_bound(layers[name]):
            signs[name] = signs[name] or f"it feeds the trained BatchNorm {after}"
    verdicts = {}
    for name, layer in layers.items():
        if signs[name]:
            verdicts[name] = Verdict(is_trained=True, reason=signs[name])
        elif _looks_initialized(layer):
            verdicts[name] = _INITIAL
    if shows_training:
        return _follow_neighbors(layers, verdicts)
    if len(verdicts) == len(layers):
        return dict.fromkeys(layers, _DECLARED)
    return {name: verdicts.get(name, _DECLARED) for name in layers}


def declared_layers(model: nn.Module, modules: Collection[str]) -> set[str]:
    """Return the layers within some modules, given by names or patterns. Raises ValueError for unknown ones."""
    known = dict(model.named_modules(remove_duplicate=False))
    members: set[nn.Module] = set()
    for pattern in modules:
        matches = [module for name, module in known.items() if fnmatchcase(name, pattern)]
        if not matches:
            examples = ", ".join(repr(name) for name, _ in list(model.named_children())[:8]) or "''"
            raise ValueError(
                f"pretrained names the module {pattern!r}, which the model does not have; give names from "
                f"model.named_modules(), such as {examples}"
            )
        for module in matches:
            members.update(module.modules())
    return {name for name, layer in named_layers(model).items() if layer in members}


# --- signs of an initializer -------------------------------------------------------------------------------


@torch.no_grad()
def _looks_initialized(layer: nn.Module) -> bool:
    parameters = readable_parameters(layer)
    weights = [parameter for parameter in parameters.values() if parameter.dim() > 1]
    if not weights:
        vectors = [parameter for parameter in parameters.values() if parameter.numel() > 1]
        return any(map(is_constant, vectors))
    if "bias" in parameters and not full_tensor(parameters["bias"]).any():
        return True
    drawn = [weight for weight in weights if not is_constant(weight)]
    biases = [parameter for key, parameter in parameters.items() if key.endswith("bias") and parameter.dim() == 1]
    return all(map(_looks_drawn, drawn)) and not any(_bias_has_moved(bias, drawn) for bias in biases)


def _bias_has_moved(bias: Tensor, weights: list[Tensor]) -> bool:
    """Return whether a bias scatters around 0 more widely than if it were drawn as torch does, or like the weights.

    The scatter is the mean difference of adjacent entries, to which the offset of a forget gate adds next to nothing.
    A head's prior may differ from class to class, but it lies to one side of 0.
    """
    values = full_tensor(bias).float()
    if len(values) < 2 or not weights:
        return False
    scatter = float(values.diff().abs().mean())
    of_torch = max(2 / 3 / math.sqrt(weight.shape[1:].numel()) for weight in weights)
    of_weights = max(2 / math.sqrt(math.pi) * float(full_tensor(weight).float().std()) for weight in weights)
    limit = max(of_torch, of_weights) * (1 + STANDARD_ERRORS / math.sqrt(len(values)))
    return scatter > limit and scatter > abs(float(values.mean()))


@torch.no_grad()
def _exceeds_default_bound(layer: nn.Module) -> bool:
    """Return whether a layer has a weight beyond 1 / sqrt(fan-in), within which torch draws them."""
    weight = readable_parameters(layer).get("weight")
    if weight is None or weight.dim() < 2:
        return False
    return float(full_tensor(weight).abs().max()) * math.sqrt(weight.shape[1:].numel()) > 1.01


def _looks_drawn(weight: Tensor) -> bool:
    """Return whether the nonzero values look like draws from a uniform or a normal distribution."""
    values = full_tensor(weight).flatten()[:MAX_SAMPLE].float()
    values = values[values != 0]  # masked weights, or an embedding's padding
    if len(values) < 2:
        return False
    values = values - values.mean()
    deviation, error = float(values.std()), STANDARD_ERRORS / math.sqrt(len(values))
    if float(values.max() - values.min()) <= math.sqrt(12) * deviation * (1 + math.sqrt(0.2) * error):
        return True  # training blurs the sharp edges of a uniform distribution
    is_standard = abs(deviation - 1) < math.sqrt(0.5) * error  # as in torch's embeddings
    kurtosis = float((values / deviation).pow(4).mean())
    is_normal = any(abs(kurtosis - expected) < math.sqrt(24) * error for expected in NORMAL_KURTOSES)
    return is_normal and (is_standard or len(values) >= MIN_NORMAL_SAMPLE)


# --- neighbors ---------------------------------------------------------------------------------------------


def _follow_neighbors(layers: dict[str, nn.Module], verdicts: dict[str, Verdict]) -> dict[str, Verdict]:
    """Give each layer without a verdict that of the one before or after it, whichever is closer in the module tree.

    In a tie, a matrix follows the one after it, because what feeds a trained layer was trained with it. A normalization
    without a verdict has left its initial values, so it prefers a trained neighbor at any distance.
    The last matrix follows nobody: a new head must not get a trained layer's rate.
    Nor does a trainable matrix follow a frozen layer, because it may be a new input layer or a prompt.
    """
    matrices = [
        name for name, layer in layers.items() if any(weight.dim() > 1 for weight in layer.parameters(recurse=False))
    ]
    verdicts = dict.fromkeys(matrices[-1:], _NO_SIGN) | verdicts
    before, after = _nearest_judged(layers, verdicts), _nearest_judged(reversed(layers), verdicts)
    for name in layers.keys() - verdicts.keys():
        order = (after[name], before[name]) if name in matrices else (before[name], after[name])
        preferred = [other for other in order if other is not None]
        if name not in matrices and "weight" in readable_parameters(layers[name]):
            preferred = [other for other in preferred if verdicts[other].is_trained] or preferred
        depths = {other: _shared_depth(name, other) for other in preferred}
        if name in matrices and _is_trainable(layers[name]):
            depths = {other: depth for other, depth in depths.items() if _is_trainable(layers[other])}
        verdicts[name] = _NO_SIGN
        if depths:
            neighbor = max(depths, key=depths.__getitem__)
            verdicts[name] = Verdict(verdicts[neighbor].is_trained, f"it follows its neighbor {neighbor}")
    return {name: verdicts[name] for name in layers}


def _is_trainable(layer: nn.Module) -> bool:
    return any(parameter.requires_grad for parameter in layer.parameters(recurse=False))


def _nearest_judged(names: Iterable[str], judged: Collection[str]) -> dict[str, str | None]:
    nearest: dict[str, str | None] = {}
    last = None
    for name in names:
        nearest[name] = last
        if name in judged:
            last = name
    return nearest


def _shared_depth(name: str, other: str) -> int:
    pairs = zip(name.split("."), other.split("."), strict=False)
    return len(list(takewhile(lambda pair: pair[0] == pair[1], pairs)))
