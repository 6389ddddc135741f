"""Warnings, shown when a run starts, about choices that are allowed but known to train worse than others."""

from collections.abc import Iterator
from typing import Final

from structlearn.hpc.config.check_options import ignored_options
from structlearn.hpc.config.model import AlexNet, Cnn, Mlp, norm_of, small_form
from structlearn.hpc.config.root import Config
from structlearn.hpc.config.start import is_scaled
from structlearn.hpc.config.suited import SCALED
from structlearn.hpc.config.training import AlraoAdam, Downpour, Sgd, workers
from structlearn.methods.pruning import UnitPruning
from structlearn.methods.scala import Scaled

FEW_STEPS: Final = 1000
"""With fewer steps than this, SGD trains scaled layers less far than plain ones (``experiments/defaults``)."""
DEEP: Final = 6
"""From this many hidden layers on, tanh and sigmoid train better with edge-of-chaos than with He initialization. With
fewer, tanh gains less than half a point of accuracy, and sigmoid loses (``experiments/edge_of_chaos``).
"""
GRADIENTS: Final = {"tanh": "grow", "sigmoid": "vanish"}
"""What happens to gradients under He initialization, by activation."""


def cautions(config: Config, ranks: int, steps: int) -> Iterator[str]:
    """Yield a warning, with a better alternative, for each known weak choice in a run of ``steps`` steps."""
    optimizer, exchange, training = config.optimizer, config.exchange, workers(config.exchange, ranks)
    yield from _start(config)
    yield from ignored_options(config)
    if isinstance(optimizer, AlraoAdam):
        yield "optimizer.name: alrao-adam is less reliable than alrao, and mostly less accurate"
    if isinstance(config.pruning, Scaled) and isinstance(optimizer, Sgd):
        usual = SCALED["sgd"]["optimizer.lr"]
        if optimizer.lr < usual / 10:
            yield (
                f"optimizer.lr: {optimizer.lr:g} is low for the scaled layers of pruning.name: {config.pruning.name}, "
                f"which learn slowly so; {usual:g} suits them"
            )
        elif optimizer.lr <= usual and not optimizer.momentum and steps < FEW_STEPS:
            yield (
                f"{steps} steps are few for the scaled layers of pruning.name: {config.pruning.name}, which start "
                f"slowly with sgd; raise epochs, or take optimizer.name: adam"
            )
    if isinstance(config.pruning, UnitPruning) and config.penalties:
        yield (
            f"penalties add to the one that pruning.name: {config.pruning.name} has itself, which often costs "
            f"accuracy; leave them out, or lower the strengths"
        )
    if isinstance(config.pruning, UnitPruning) and config.swa is not None:
        yield (
            f"pruning.name: {config.pruning.name} may end the run before the mean of swa begins, after "
            f"{config.swa.start * config.epochs:g} epochs; ema averages from the first step on"
        )
    if isinstance(exchange, Downpour) and exchange.updates == "sum" and training > 1:
        momentum = getattr(optimizer, "momentum", 0.0)
        if momentum > 0:
            yield (
                f"exchange.updates: sum adds up the steps of {training} ranks, which with optimizer.momentum: "
                f"{momentum:g} often fails; set the momentum to 0 and a lower rate, or take updates: mean"
            )


def _start(config: Config) -> Iterator[str]:
    """Yield a warning if a deep model without normalization is poorly initialized."""
    model = config.model
    if norm_of(model) != "none":
        return
    if isinstance(model, Mlp):
        layers = len(model.widths)
    elif isinstance(model, Cnn):
        layers = len(model.channels) + len(model.hidden)
    elif isinstance(model, AlexNet):
        convolutions, linear = (3, 1) if small_form(model, getattr(config.data, "size", 0)) else (5, 2)
        layers = convolutions + (linear if model.hidden is None else len(model.hidden))
    else:
        return
    drawn = model.initialisation == "he" and model.weights is None and not is_scaled(config)
    if drawn and layers >= DEEP and model.activation in GRADIENTS:
        yield (
            f"model.initialisation: he lets gradients {GRADIENTS[model.activation]} through {layers} layers of "
            f"{model.activation} without normalisation; edge keeps their size (structlearn signal shows both)"
        )
