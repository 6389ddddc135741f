"""The learning rates that scaled layers get where none is given, in a run and in a user's loop."""

from torch import nn

from structlearn.arguments import method_defaults as defaults
from structlearn.scala.layer_conversion import adapted_outputs
from structlearn.scala.many_outputs import rate_scale
from structlearn.scala.scaled_layers import Scaled


def has_scaled_layers(model: nn.Module) -> bool:
    """Return whether a model has a layer behind a scaling."""
    return any(isinstance(module, Scaled) for module in model.modules())


def scaled_lr(model: nn.Module, optimizer: str) -> float | None:
    """Return the rate of "sgd", "adam", "adagrad" or "rmsprop" for a model; None if it has no scaled layers."""
    if not has_scaled_layers(model):
        return None
    if optimizer == "sgd":
        return defaults.SCALED_SGD_LR
    return float(f"{defaults.SCALED_ADAPTIVE_LRS[optimizer] * rate_scale(adapted_outputs(model)):.2g}")
