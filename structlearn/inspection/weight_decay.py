"""Selection of the parameters that weight decay applies to."""

from collections.abc import Sequence
from typing import Any, Final, Literal

from torch import nn

from structlearn.arguments.checks import check_choice
from structlearn.inspection.unit_table import NORM_LAYERS

Decay = Literal["all", "weights"]
"""all: decay every parameter; weights: skip biases, normalization layers and other vectors."""

DECAY_CHOICES: Final = ("all", "weights")


def no_decay_parameters(model: nn.Module, decay: Decay) -> list[nn.Parameter]:
    """Return the trainable parameters that are exempt from weight decay.

    With "weights" these are biases, the scales and shifts of normalization layers, and all other vectors, such as the
    slopes of a PReLU.
    """
    check_choice("decay", decay, DECAY_CHOICES)
    if decay == "all":
        return []
    is_exempt = {
        parameter: isinstance(module, (*NORM_LAYERS, nn.RMSNorm)) or "bias" in name or parameter.dim() < 2
        for module in model.modules()
        for name, parameter in module.named_parameters(recurse=False)
    }
    return [each for each in model.parameters() if each.requires_grad and is_exempt[each]]


def make_param_groups(
    parameters: Sequence[nn.Parameter], apart: Sequence[nn.Parameter]
) -> list[nn.Parameter] | list[Any]:
    """Return the `params` argument of a torch optimizer, with those in `apart` in a group without weight decay."""
    if not apart:
        return list(parameters)
    exempt = set(apart)
    weights = [each for each in parameters if each not in exempt]
    rest: dict[str, Any] = {"params": list(apart), "weight_decay": 0.0}
    return [{"params": weights}, rest] if weights else [rest]
