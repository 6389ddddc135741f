"""Choices that are allowed, but known to train worse than others: what a user hears when the run starts."""

from collections.abc import Iterator
from typing import Final

from structlearn.hpc.config.root import Config
from structlearn.hpc.config.suited import SCALED
from structlearn.hpc.config.training import AlraoAdam, Downpour, Sgd, workers
from structlearn.methods.pruning import UnitPruning
from structlearn.methods.scala import Scaled

FEW_STEPS: Final = 1000
"""Steps within which SGD has brought scaled layers less far than plain ones (``experiments/defaults``)."""


def cautions(config: Config, ranks: int, steps: int) -> Iterator[str]:
    """Yield a sentence for each choice that is known to be weak in a run of so many steps, with what is better."""
    optimizer, exchange, training = config.optimizer, config.exchange, workers(config.exchange, ranks)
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
    if isinstance(exchange, Downpour) and exchange.updates == "sum" and training > 1:
        momentum = getattr(optimizer, "momentum", 0.0)
        if momentum > 0:
            yield (
                f"exchange.updates: sum adds up the steps of {training} ranks, which with optimizer.momentum: "
                f"{momentum:g} often fails; set the momentum to 0 and a lower rate, or take updates: mean"
            )
