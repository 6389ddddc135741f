"""Normalize images as the model states in ``pretrained_cfg``, as timm's do, where ``data.normalize`` is null."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.derived_defaults import derive_defaults
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.data import DataConfig
from structlearn.hpc.config.sections.data_common import IMAGENET_MEAN_STD, MeanStd, channel_problems, used_normalize
from structlearn.hpc.config.sections.data_images import ImageFolders
from structlearn.hpc.data.dataset import DataSet
from structlearn.hpc.data.dataset_builder import white_value
from structlearn.hpc.data.image_preprocessing import ImageSteps
from structlearn.hpc.data.prior_training import PretrainedData
from structlearn.hpc.data.standardization import configured_mean_std
from structlearn.hpc.methods.build_training import build_plain_model
from structlearn.hpc.methods.pretrained.data_inheritance import load_stated_normalization
from structlearn.hpc.runtime.errors import RunError


class _Statement(NamedTuple):
    """The numbers that a model's inputs get, if any, and what to tell the user."""

    numbers: MeanStd | None = None
    note: str = ""


def with_given_normalize(config: Config, data: DataConfig) -> DataConfig:
    """Return the data with numbers for `imagenet` where that is no default, so that it overrides ``model.weights``."""
    if not isinstance(data, ImageFolders) or data.normalize != "imagenet":
        return data
    has_other_default = "data.normalize" in derive_defaults(config, given=())
    return replace(data, normalize=IMAGENET_MEAN_STD) if has_other_default else data


def normalize_for_model(
    config: Config, dataset: DataSet, inherited: PretrainedData | None, comm: Communicator, *, resumes: bool
) -> tuple[DataSet, MeanStd | None, nn.Module | None]:
    """Decide a null ``data.normalize``: by the run behind the weights, the model, or else the default. Collective.

    Args:
        config: the run.
        dataset: its data, as ``load_dataset`` has scaled them.
        inherited: the data that ``model.weights`` was trained on.
        comm: the ranks, which all follow rank 0.
        resumes: whether the run has begun. It then keeps its numbers, whatever the model states by now.

    Returns:
        The data, with a note on the choice; the numbers that were taken from the model, for the run to store; and the
        result of ``build_plain_model``, if that was needed.
    """
    data, numbers, model = config.data, None, None
    if getattr(data, "normalize", "channel") is not None:
        return dataset, None, None
    is_inherited = inherited is not None and inherited.has_scaling(dataset.mean, dataset.std)
    if not is_inherited and not ImageSteps.from_config(data).mixes_pixels:
        statement = _stored_statement(Path(config.run_dir)) if resumes else None
        if statement is None:
            model = build_plain_model(config, dataset, dataset.example, dataset.task)
            statement = _read_statement(model, data, dataset.input_shape[0])
        own = statement.numbers and asdict(statement.numbers)
        shared, note = comm.all_gather([own, statement.note], "hear the model's normalization")[0]
        numbers = None if shared is None else MeanStd(**shared)
        dataset = replace(dataset, notes=(*dataset.notes, note) if note else dataset.notes)
    white, chosen = white_value(data), used_normalize(data)
    if numbers is not None:
        dataset = dataset.with_scaling(*configured_mean_std(numbers, dataset.input_shape, white))
    if numbers is not None or is_inherited:
        chosen = {"mean": _fractions_of(dataset.mean, white), "std": _fractions_of(dataset.std, white)}
    return replace(dataset, chosen={**dataset.chosen, "normalize": chosen}), numbers, model


def _fractions_of(values: Tensor, white: float) -> list[float]:
    return [round(value / white, 6) for value in values.flatten().tolist()]


def _stored_statement(run_dir: Path) -> _Statement | None:
    """Return what a run began with; None if its file is damaged, so that the model has to be asked again."""
    with suppress(RunError):
        return _Statement(load_stated_normalization(run_dir))
    return None


def _read_statement(model: nn.Module, data: DataConfig, channels: int) -> _Statement:
    """Return what follows from a model's ``pretrained_cfg`` for images of some channels.

    A part's numbers count only if it is certain to get the images as they are, as the first of an ``nn.Sequential``.
    Other code around it may scale them itself.
    """
    first = model
    while not _stated(first) and type(first) is nn.Sequential and len(first):
        first = first[0]
    name, stated = next(((name, found) for name, part in model.named_modules() if (found := _stated(part))), ("", {}))
    stated = _stated(first) or stated
    if not stated:
        return _Statement()
    default = f"the images are normalized as with data.normalize: {used_normalize(data)}"
    numbers = _to_numbers(stated)
    if numbers is None or any(channel_problems(numbers, channels, pixels=True)):
        return _Statement(
            note=f"warning: model: the mean {stated['mean']} and std {stated['std']} in its pretrained_cfg do not suit "
            f"images of {channels} channel(s), so {default}. To choose, give data.normalize"
        )
    text = f"{{mean: {list(numbers.mean)}, std: {list(numbers.std)}}}"
    if _stated(first):
        return _Statement(
            numbers,
            f"model: the images get the normalization that it states, {text}; to change this, give data.normalize",
        )
    if numbers == IMAGENET_MEAN_STD and used_normalize(data) == "imagenet":
        return _Statement()
    return _Statement(
        note=f"warning: model: its part {name} states a normalization, but the code around it may apply that itself, "
        f"so {default}. If that part gets the images as they are, give data.normalize: {text}"
    )


def _stated(module: nn.Module) -> Mapping[str, Any]:
    """Return a module's ``pretrained_cfg`` if it has a mean and a standard deviation, or else nothing."""
    found = getattr(module, "pretrained_cfg", None)
    if isinstance(found, Mapping) and found.get("mean") is not None and found.get("std") is not None:
        return found
    return {}


def _to_numbers(stated: Mapping[str, Any]) -> MeanStd | None:
    """Return the numbers, with one for all channels where these are alike; None if they are invalid."""
    try:
        mean, std = (torch.as_tensor(stated[key], dtype=torch.float64).flatten().tolist() for key in ("mean", "std"))
        return MeanStd(mean=_shortest(mean), std=_shortest(std))
    except TypeError, ValueError, RuntimeError:
        return None


def _shortest(values: list[float]) -> tuple[float, ...]:
    return tuple(values[:1] if len(set(values)) == 1 else values)
