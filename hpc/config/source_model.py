"""The keys of ``model`` that follow the run or the export behind ``model.weights``. It needs no torch."""

import json
from collections.abc import Collection, Mapping
from dataclasses import asdict
from functools import cache
from pathlib import Path
from typing import Any, Final

from pydantic import TypeAdapter

from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.model_differences import HARMLESS_KEYS
from structlearn.hpc.config.sections.model import CustomModel, ModelConfig
from structlearn.hpc.run_folder import CONFIG_FILE
from structlearn.hpc.runtime.errors import ConfigError

MAX_HEADER_BYTES: Final = 100_000_000
"""Limit of the format safetensors."""
_NORM_KEYS: Final = ("norm", "batch_norm")


def read_safetensors_header(path: Path) -> dict[str, Any]:
    """Return the shapes and the metadata of a file, without its tensors. Raises OSError and ValueError."""
    with path.open("rb") as file:
        header: dict[str, Any] = json.loads(file.read(min(int.from_bytes(file.read(8), "little"), MAX_HEADER_BYTES)))
    return header


def follow_source_model(model: ModelConfig, given: Collection[str]) -> ModelConfig:
    """Return a built-in model with the keys of its weights' source, except the `given` dotted ones."""
    if isinstance(model, CustomModel) or model.weights is None:
        return model
    try:
        followed = keys_to_follow(_read_section(Path(model.weights)), model.name, given)
        if not followed:
            return model
        own = {key: value for key, value in asdict(model).items() if _is_given(key, given)}
        # Earlier sets of defaults do not have this rule, so today's field defaults are right for the other keys.
        section: ModelConfig = _model_adapter().validate_python(followed | own)
    except ConfigError, OSError, ValueError, LookupError, TypeError, AttributeError:  # loading them reports that
        return model
    return section


def keys_to_follow(source: Mapping[str, Any], name: str, given: Collection[str]) -> dict[str, Any]:
    """Return the keys of a built-in source's section that decide what its weights compute, and are not given."""
    if ":" in source["name"] or (_is_given("name", given) and source["name"] != name):
        return {}
    kept = {*HARMLESS_KEYS, "stem"}  # the stem has its own rule
    if any(_is_given(key, given) for key in _NORM_KEYS):
        kept.update(_NORM_KEYS)
    return {key: value for key, value in source.items() if key not in kept and not _is_given(key, given)}


@cache
def _model_adapter() -> TypeAdapter[ModelConfig]:
    return TypeAdapter(ModelConfig)


def _is_given(key: str, given: Collection[str]) -> bool:
    return any(f"{dotted}.".startswith(f"model.{key}.") for dotted in given)


def _read_section(path: Path) -> Any:
    if not path.is_file():
        return yaml_io.load_yaml(path / CONFIG_FILE)["model"]
    return json.loads(read_safetensors_header(path)["__metadata__"]["structlearn"])["model"]
