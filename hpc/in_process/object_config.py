"""Turn values that hold objects into an ordinary configuration, and the functions that its names stand for."""

import re
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from torch import nn

from structlearn.arguments.signatures import read_signature
from structlearn.hpc.config.frozen_config import load_frozen_config, resolve_run_config
from structlearn.hpc.config.python_values import GivenObject, convert_argument, find_objects
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.data import COLLATE_KEYS, CustomData
from structlearn.hpc.data.data_object import has_own_generator, name_data
from structlearn.hpc.data.prior_training import PretrainedData
from structlearn.hpc.methods.model_object import architecture_checksum, check_model_object, model_builder
from structlearn.hpc.methods.pretrained.model_origin import find_origins
from structlearn.hpc.run_folder import has_results
from structlearn.hpc.runtime.console import print_notice
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.object_names import DATA_NAME, OBJECT_PREFIX, ORIGINS_NAME
from structlearn.hpc.task.given_modules import check_apart_from_model, copy_given_module
from structlearn.structure.surgery import deep_copy


class ObjectRun(NamedTuple):
    """A run's configuration, what its names refer to, and its model if that is an object."""

    config: Config
    objects: dict[str, Any]
    model: nn.Module | None

    @property
    def loss(self) -> Any:
        """The loss, if that is an object; otherwise None."""
        return None if self.config.loss is None else self.objects.get(self.config.loss.name)


def resolve_objects(values: dict[str, Any]) -> ObjectRun:
    """Name the objects in the values, in place, and resolve these. Raises ConfigError."""
    objects: dict[str, Any] = {}
    model = None
    if origins := _loaded_origins(values):
        objects[ORIGINS_NAME] = origins
    scorers = {key: given.value for key, _, given in find_objects(values) if key in {"loss.name", "task.name"}}
    for key, section, given in list(find_objects(values)):  # first, because a DataLoader brings a collate function
        if key == "data.name" and not given.is_definition:
            objects[DATA_NAME] = name_data(section)
    for key, section, given in list(find_objects(values)):
        value = given.value
        if key == "loss.name" and type(value).__module__ == nn.MSELoss.__module__:
            section.update(_torch_loss_section(value))
            continue
        if key == "model.name" and isinstance(value, nn.Module):
            model = value = check_model_object(value)
            section["architecture"] = architecture_checksum(model)
        name = OBJECT_PREFIX + re.sub(r"\W", "", getattr(value, "__name__", type(value).__name__))
        while name in objects:
            name += "_"
        objects[name] = _as_named_code(key, given)
        section[key.rpartition(".")[2]] = name
    check_apart_from_model(scorers, model)
    config = resolve_run_config(values)
    if config.data.name == DATA_NAME and (begun := _begun_config(config)) and begun.data.name == DATA_NAME:
        _follow_begun_data(values["data"], objects[DATA_NAME](), begun)
        config = resolve_run_config(values)
    if model is not None:
        objects[config.model.name] = model_builder(Path(config.run_dir), model)
    return ObjectRun(config, objects, model)


def _loaded_origins(values: dict[str, Any]) -> list[PretrainedData]:
    """Return the data of the runs that the given model and teachers were loaded from, those of the model first."""
    origins = list[PretrainedData]()
    for key, _, given in find_objects(values):
        if isinstance(given.value, nn.Module) and (key == "model.name" or key.endswith(".teacher")):
            origins += [replace(origin, key=key.removesuffix(".name")) for origin in find_origins(given.value)]
    return sorted(origins, key=lambda origin: origin.key)


def _begun_config(config: Config) -> Config | None:
    run_dir = Path(config.run_dir)
    return load_frozen_config(run_dir) if has_results(run_dir) else None


def _follow_begun_data(section: dict[str, Any], data: Any, begun: Config) -> None:
    """Give a section ``data`` those values of the begun run that the same objects may not give again."""
    assert isinstance(begun.data, CustomData)
    if section["checksum"] != begun.data.options["checksum"] and has_own_generator(data):
        section["checksum"] = begun.data.options["checksum"]  # the run compares the samples when it resumes
    if not begun.data.standardize_targets:
        section.setdefault("standardize_targets", False)
    has_one_collate = begun.data.valid_collate is None and begun.data.test_collate is None
    if has_one_collate and (section.get("valid_collate") or section.get("test_collate")):
        print_notice(
            "data: this run has begun to evaluate with the collate function of the training loader, and keeps that; "
            "in a new run_dir, each loader keeps its own"
        )
    if has_one_collate:
        section.update(valid_collate=None, test_collate=None)


def _as_named_code(key: str, given: GivenObject) -> Any:
    """Return what a module would have to define for a key: mostly a function that returns the object."""
    value, kind = given.value, re.sub(r"\.\d+\.", ".", key)
    of_data = [f"data.{each}" for each in (*COLLATE_KEYS, "augment.transform")]
    if kind in {"loss.name", "metrics.name", "pruning.criterion", *of_data} or (
        given.is_definition and kind.endswith(".name")
    ):
        return value
    if kind == "model.name" and callable(value):  # a functools.partial, say; a module gets its builder later
        return value
    if kind == "task.name" and isinstance(value, nn.Module):
        return lambda: copy_given_module("task", value)
    if kind in {"task.name", "callbacks.name", "regularizers.name", "pruning.name"}:
        return lambda: value
    if kind == "regularizers.teacher" and isinstance(value, nn.Module):
        return lambda: deep_copy(value, value)
    advice = "give numbers, text, lists or dicts"
    if kind == "model.name":
        advice = "give a torch.nn.Module, or a name"
    elif kind in {"optimizer.name", "schedule.name"}:
        advice = (
            'the run builds its own, so give a name or a class with options: optimizer={"name": "adamw", "lr": 1e-3}'
        )
    raise ConfigError(f"{key.removesuffix('.name')}: got an object of the type {type(value).__name__}; {advice}")


def _torch_loss_section(loss: nn.Module) -> dict[str, Any]:
    """Return the section that builds one of torch's losses again. These keep their arguments as attributes."""
    options = {key: getattr(loss, key) for key in read_signature(type(loss)).parameters if hasattr(loss, key)}
    return {"name": f"torch.nn:{type(loss).__name__}", "options": convert_argument("loss.options", options)}
