"""Scores of a run's trained network, on the run's own samples or on others."""

import math
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from structlearn.hpc import data as datasets
from structlearn.hpc.comm.alone import Alone
from structlearn.hpc.config.data import DataConfig
from structlearn.hpc.config.paths import expanded
from structlearn.hpc.config.read import put, to_values, validate
from structlearn.hpc.config.typed import meant
from structlearn.hpc.data.batches import Batch
from structlearn.hpc.data.dataset import Part, PartName, Samples, Source
from structlearn.hpc.errors import ConfigError, RunError
from structlearn.hpc.images.folder import some
from structlearn.hpc.methods import evaluate as scoring
from structlearn.hpc.methods.criterion import criterion
from structlearn.hpc.trained import Trained
from structlearn.regularizers.smoothing import IGNORED


def evaluate(run_dir: Path | str, data: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Score the trained network of a run on its validation and test samples, or on other data.

    Other data are normalised as the run's, and their classes are known by name. Their validation and test samples
    count; where they have no such parts, all of them are the test.

    Args:
        run_dir: the run's folder; nothing in it is changed.
        data: keys of the section `data` that differ from the run's, such as {"root": "others.csv"}.

    Returns:
        `test_loss`, `test_accuracy`, `test_top5_accuracy` and `test_samples`, and the same for `valid`. What there is
        not, such as the accuracy of a regression, is None. With a custom loss, `test_task_loss` is the cross-entropy
        or the mean squared error.

    Raises:
        RunError: the run has not ended, or its data have changed.
        ConfigError: there is no run, or the data do not suit the network.
    """
    network = Trained(expanded(run_dir))
    values = to_values(network.config)
    for key, value in (data or {}).items():
        put(values, f"data.{key}", value)
    config = validate(meant(values)).data
    objective = network.objective(criterion(network.config.loss, network.device, network.about["task"]))
    found: dict[str, Any] = {"run_dir": str(run_dir)}
    for part, (count, batches) in _parts(network, config, given=bool(data)).items():
        score = scoring.evaluate(network.model, batches, objective, Alone(), part)
        numbers = {"samples": count, **score._asdict()}
        if objective.criterion is None:  # it is the loss itself
            del numbers["task_loss"]
        found |= {f"{part}_{key}": value if math.isfinite(value) else None for key, value in numbers.items()}
    return found


def _parts(network: Trained, config: DataConfig, *, given: bool) -> dict[PartName, tuple[int, Iterator[Batch]]]:
    """Return the number of samples of each part that is scored, and its batches."""
    try:
        own = network.data(config)
    except (ConfigError, RunError):
        if not given:
            raise
        own = None  # too few to be split, say
    parts: dict[PartName, Samples | None]
    if own is not None:
        parts, numbers = {"valid": own.valid, "test": own.test}, None
    elif given:
        source = datasets.read(config, network.config.seed, about=network.about)
        numbers = _numbers(source, config, network.about).to(network.device)
        parts = {"valid": source.valid, "test": source.test}
        if not any(parts.values()):
            parts = {"test": source.train}
        parts = {name: part and _checked(part, network.about) for name, part in parts.items()}
    else:
        raise RunError(
            f"data: the samples of {config.name} are not those that the run was trained on, so its test samples are "
            f"not known; put the data back, or name others to score, for example with --data.root"
        )
    return {
        name: (len(part), _renumbered(network.batches(part, config, network.scaler), numbers))
        for name, part in parts.items()
        if part
    }


def _numbers(source: Source, config: DataConfig, about: Mapping[str, Any]) -> Tensor:
    """Return the network's number for each class of other data.

    Raises:
        ConfigError: the task is another, or the network does not know a class.
    """
    known: list[str] = about["labels"]
    if source.task != about["task"]:
        raise ConfigError(f"data: this is a {source.task}, but the network was trained for a {about['task']}")
    if source.task == "regression":
        if len(source.labels) != len(known) or (source.labels != tuple(known) and not getattr(config, "target", None)):
            raise ConfigError(
                f"data.target: the targets are {', '.join(source.labels)}, but the network answers with "
                f"{', '.join(known)}; name the columns that hold these"
            )
        return torch.arange(len(known))
    if unknown := [name for name in source.labels if name not in known]:
        raise ConfigError(
            f"data: the network does not know the class {unknown[0]!r} ({len(unknown)} of {len(source.labels)} are "
            f"unknown); it was trained on {some(known)}; leave the others out, or call them as in training"
        )
    return torch.tensor([known.index(name) for name in source.labels])


def _checked(part: Samples, about: Mapping[str, Any]) -> Samples:
    """Return samples of other data. Raises ConfigError if they have another shape than those of the training."""
    if isinstance(part, Part) and list(part.inputs.shape[1:]) != list(about["input_shape"]):
        raise ConfigError(
            f"data: a sample is {tuple(part.inputs.shape[1:])}, but the network takes {tuple(about['input_shape'])}; "
            f"make them alike"
        )
    return part


def _renumbered(batches: Iterator[Batch], numbers: Tensor | None) -> Iterator[Batch]:
    """Yield batches with the network's numbers for classes, and for the tokens of a text."""
    for inputs, targets in batches:
        if numbers is None or targets.is_floating_point():
            yield inputs, targets
        else:
            sequence = targets.dim() > 1
            renumbered = torch.where(targets == IGNORED, IGNORED, numbers[targets.clamp(min=0)])
            yield numbers[inputs] if sequence else inputs, renumbered
