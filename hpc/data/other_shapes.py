"""Samples of another shape than those of training, such as fields on a finer grid.

Only the model knows which sizes it takes, so it is tried on them. What it would take without an error, and get wrong,
is refused before: axes that are missing or swapped, and statistics that belong to other positions.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from structlearn.hpc.config.sections.data import CustomData, DataConfig, Tabular
from structlearn.hpc.config.user_code import describe_user_error
from structlearn.hpc.data.dataset import Samples, TensorSamples
from structlearn.hpc.data.image_preprocessing import sample_shape
from structlearn.hpc.data.standardization import TargetScaler
from structlearn.hpc.data.trees.pair_samples import PairSamples
from structlearn.hpc.runtime.errors import ConfigError, RunError

Shape = tuple[int, ...]


def pair_shapes(samples: Samples) -> tuple[Shape, Shape] | None:
    """Return the shapes of the first sample's input and target; None unless samples are two arrays."""
    if not isinstance(samples, TensorSamples | PairSamples) or not len(samples):
        return None
    inputs, targets = samples.read_examples(1)
    return tuple(inputs.shape[1:]), tuple(targets.shape[1:])


def check_given_inputs(shape: Shape, config: DataConfig, metadata: Mapping[str, Any], what: str) -> None:
    """Do `check_input_shape` for a finished model. Only a user's own arrays may have another size than in training."""
    trained = sample_shape(metadata)
    are_arrays = isinstance(config, CustomData) or (isinstance(config, Tabular) and len(trained) > 1)
    if shape != trained and (not are_arrays or metadata.get("input_names")):
        raise ConfigError(
            f"{what} have the shape {shape}, but those of training {trained}; give all inputs that the model was "
            f"trained on, and no targets"
        )
    check_input_shape(shape, trained, torch.tensor(metadata["mean"]), what)


def check_input_shape(shape: Shape, trained: Shape, mean: Tensor, what: str) -> None:
    """Raise ConfigError if inputs of a shape cannot be given to a model that was trained on another.

    Args:
        shape: that of one sample.
        trained: that of a training sample.
        mean: what is subtracted from the inputs.
        what: name of the inputs in errors, in the plural.
    """
    if shape == trained:
        return
    fault = f"{what} have the shape {shape}, but those of training {trained}"
    if len(shape) != len(trained) or sorted(shape) == sorted(trained):
        raise ConfigError(f"{fault}; give them the same axes, in the same order. Only their sizes may differ")
    if not _covers(mean, shape):
        raise ConfigError(
            f"{fault}, and each column or channel is scaled by its own statistics; give all inputs of training, and no "
            f"targets. If they are the points of a grid, train with an axis of channels, or with data.normalize: none"
        )


def check_target_shape(shape: Sequence[int], scaler: TargetScaler | None, what: str) -> None:
    """Raise ConfigError if the statistics of the training targets do not apply to one sample's targets or outputs."""
    if scaler is not None and not _covers(scaler.mean, shape):
        raise ConfigError(
            f"{what} have the shape {tuple(shape)}, but the targets of training are standardized by statistics of the "
            f"shape {tuple(scaler.mean.shape)}; give samples like those. If they are the points of a grid, train with "
            f"an axis of channels, or with data.standardize_targets: false"
        )


def _covers(statistics: Tensor, shape: Sequence[int]) -> bool:
    """Return whether statistics have a value for each position of a sample, along the axes on which they vary."""
    sizes = (*reversed(shape), *[1] * statistics.dim())
    return all(own in {1, size} for own, size in zip(reversed(statistics.shape), sizes, strict=False))


@contextmanager
def trying_model(what: str) -> Iterator[None]:
    """Turn an error of the model, its loss or a metric on some samples into a ConfigError that names them."""
    try:
        yield
    except ConfigError, OSError, MemoryError, torch.OutOfMemoryError:
        raise
    except Exception as error:
        cause = str(error) if isinstance(error, RunError) else describe_user_error(error)
        raise ConfigError(
            f"{what} do not suit the model ({cause}); give samples like those of training, or use a model that takes "
            f"these too"
        ) from error
