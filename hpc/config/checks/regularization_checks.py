"""Check ``penalties`` and ``regularizers`` against the built-in model and the data."""

from collections.abc import Iterator

from structlearn import methods
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.data import TextFiles
from structlearn.hpc.config.sections.model import (
    Lstm,
    effective_norm,
)
from structlearn.methods.scala import Scaled


def penalty_problems(config: Config) -> Iterator[str]:
    """Check that penalties suit the model."""
    for number, penalty in enumerate(config.penalties):
        if penalty.penalizes_scales and not _may_have_batch_norm(config):
            yield (
                f"penalties.{number}.name: bn_lasso is on the scales of BatchNorms, and model.name: "
                f"{config.model.name} has none; take another penalty, or a network with BatchNorm, such as "
                f"model: {{name: mlp, batch_norm: true}}"
            )


def _may_have_batch_norm(config: Config) -> bool:
    """Return whether the model may contain a BatchNorm, either its own or one that pruning adds."""
    model, pruning = config.model, config.pruning
    if isinstance(pruning, Scaled):
        added = pruning.batch_norm
    else:
        added = isinstance(pruning, methods.bn_lasso) and pruning.scaling is not None
    return added or effective_norm(model) in {"batch", None}


def regularizer_problems(config: Config) -> Iterator[str]:
    """Check that each regularizer suits the model and the data."""
    activation = getattr(config.model, "activation", None)
    for number, method in enumerate(config.regularizers):
        if isinstance(method, methods.shade) and (
            isinstance(config.model, Lstm) or activation in {"tanh", "sigmoid", "identity"}
        ):
            has = "lstm has none" if isinstance(config.model, Lstm) else f"model.activation is {activation}"
            yield (
                f"regularizers.{number}.name: shade is for units before a rectifier, and {has}; take an activation "
                f"such as relu, or leave shade out"
            )
        if isinstance(method, methods.input_noise) and isinstance(config.data, TextFiles):
            yield f"regularizers.{number}.name: input_noise is for numbers, and a text has characters; leave it out"
        if isinstance(method, methods.norm_noise) and not _may_have_batch_norm(config):
            yield (
                f"regularizers.{number}.name: norm_noise acts behind BatchNorms, and this {config.model.name} has "
                f"none; give model.norm: batch, or leave norm_noise out"
            )
