"""Build the configured model: a built-in one, or one from a user's function."""

from dataclasses import asdict, replace
from inspect import Parameter, signature
from typing import Any, Protocol

import torch
from torch import nn

from structlearn import models
from structlearn.hpc.config.model import OF_THE_RUN, Custom, ModelConfig
from structlearn.hpc.config.weights import SAFETENSORS
from structlearn.hpc.errors import ConfigError
from structlearn.hpc.own import call, load
from structlearn.initialisation import STARTS, scale_residuals
from structlearn.seeding import seed_for


class Sizes(Protocol):
    """The data sizes that a model needs; a ``DataSet`` has them."""

    @property
    def input_shape(self) -> tuple[int, ...]:
        """Shape of one sample."""

    @property
    def outputs(self) -> int:
        """Number of outputs of the network for one sample."""


def build(config: ModelConfig, data: Sizes, seed: int) -> nn.Module:
    """Build a network whose initial weights depend on the seed alone: the same on every rank and device.

    Raises:
        ConfigError: the network does not fit the data, or the user's function cannot be used.
    """
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed_for(seed, "init"))
        model = _custom(config, data) if isinstance(config, Custom) else _built_in(config, data)
    if (scale := _of_the_run(config, "residual_scale")) not in (None, "none"):
        try:
            scale_residuals(model, str(scale))
        except ValueError as error:
            raise ConfigError(f"model.residual_scale: {error}") from error
    return model


def weights_of(config: ModelConfig) -> str | None:
    """Return the path of the pretrained weights that the run loads into its model, or None.

    A user's function that has a ``weights`` parameter receives the value itself. torchvision's builders have one, but
    accept only names.
    """
    given = _of_the_run(config, "weights")
    if not isinstance(given, str):
        return None
    named = isinstance(config, Custom) and _library(config) == "torchvision"
    return None if named and "/" not in given and not given.endswith(SAFETENSORS) else given


def start_of(config: ModelConfig) -> str | None:
    """Return the name of the initialization that redraws the model's weights; None: keep the builder's.

    Raises:
        ConfigError: there is no such initialization.
    """
    given: str | None = _of_the_run(config, "initialisation")
    if given is not None and given not in tuple(STARTS):
        raise ConfigError(f"model.initialisation: got {given!r}; use one of: {', '.join(STARTS)}")
    return None if given == "he" and not isinstance(config, Custom) else given


def described(config: ModelConfig) -> dict[str, Any]:
    """Return the keys that rebuild a trained model. Initialization is irrelevant, and residual scales are folded."""
    found = {key: value for key, value in asdict(config).items() if key not in OF_THE_RUN}
    if found.get("norm", "") is None:
        del found["norm"]
    for key in ("initialisation", "residual_scale") if isinstance(config, Custom) else ():
        if _of_the_run(config, key) is not None:
            del found["options"][key]
    return found


def _of_the_run(config: ModelConfig, key: str) -> Any:
    """Return the value of a model key that the run handles; None if unset, or if a user's function takes it."""
    if not isinstance(config, Custom):
        return getattr(config, key)
    return config.options[key] if key in config.options and not _takes(config, key) else None


def _takes(config: Custom, key: str) -> bool:
    """Return whether a user's function has an argument for a key. Those of torchvision and timm pass any key on."""
    if _library(config) in {"torchvision", "timm"}:
        return False
    taken = signature(load("model", config)).parameters.values()
    return any(each.name == key or each.kind is Parameter.VAR_KEYWORD for each in taken)


def _built_in(config: ModelConfig, data: Sizes) -> nn.Module:
    options = {key: value for key, value in asdict(config).items() if key not in ("name", *OF_THE_RUN)}
    try:
        return models.build(config.name, data.input_shape, data.outputs, **options)
    except ValueError as error:
        raise ConfigError(f"model: {error}") from error


def _library(config: Custom) -> str:
    """Return the top-level package of a user's function."""
    return config.name.partition(":")[0].partition(".")[0]


def _custom(config: Custom, data: Sizes) -> nn.Module:
    """Call ``package.module:function``.

    The function gets ``input_shape``, ``outputs`` and the options. The builders of torchvision and timm know neither
    name; they get the number of classes (timm: also of channels) under their own names.
    """
    given: dict[str, Any]
    ours = {key for key in OF_THE_RUN if key in config.options and not _takes(config, key)}
    if weights_of(config) is None:
        ours.discard("weights")
    config = replace(config, options={key: each for key, each in config.options.items() if key not in ours})
    match _library(config):
        case "torchvision":
            given = {"num_classes": data.outputs}
        case "timm":
            given = {"num_classes": data.outputs, "in_chans": data.input_shape[0]}
        case _:
            given = {"input_shape": data.input_shape, "outputs": data.outputs}
    model = call("model", config, given)
    if not isinstance(model, nn.Module):
        raise ConfigError(f"model.name: {config.name} returned {type(model).__name__}, but a torch.nn.Module is needed")
    return model
