"""The names and options of a run's custom methods, with the defaults that only their code has, for the record."""

import json
from contextlib import suppress
from dataclasses import fields, is_dataclass
from typing import Any, Final

import numpy as np

from structlearn.arguments.signatures import read_signature
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.custom_code import CustomSection
from structlearn.hpc.config.sections.optimizer import CustomOptimizer
from structlearn.hpc.config.user_code import load_user_function
from structlearn.hpc.runtime.object_names import OBJECT_PREFIX

MAX_VALUE_CHARS: Final = 200


def custom_method_attributes(config: Config) -> dict[str, str]:
    """Return the record's attribute `custom_methods`; nothing if the run has none."""
    method_keys = {key.partition(".")[0] for key in config.method_sections}
    methods = {}
    for key, section in config.custom_sections.items():
        if key.partition(".")[0] in method_keys:
            options = _defaults(key, section) | _given_options(config, key, section)
            methods[key] = {
                "name": section.name.removeprefix(OBJECT_PREFIX),
                "options": {name: plain_value(value) for name, value in options.items()},
            }
    return {"custom_methods": json.dumps(methods)} if methods else {}


def _given_options(config: Config, key: str, section: CustomSection) -> dict[str, Any]:
    if key.startswith("optimizer.groups."):
        return config.optimizer.groups[int(key.rpartition(".")[2])].optimizer_options()
    return section.optimizer_options() if isinstance(section, CustomOptimizer) else section.options


def _defaults(key: str, section: CustomSection) -> dict[str, Any]:
    function = load_user_function(key, section)
    try:
        parameters = read_signature(function).parameters
    except TypeError, ValueError:  # some C functions have no signature
        return {}
    if section.name.startswith(OBJECT_PREFIX) and function.__module__.startswith("structlearn.") and not parameters:
        given = function()  # it only returns the object that `structlearn.train` has got
        if is_dataclass(given):
            return {field.name: getattr(given, field.name) for field in fields(given) if field.name != "name"}
    return {name: value.default for name, value in parameters.items() if value.default is not value.empty}


def plain_value(value: Any) -> Any:
    """Return a short JSON value as it is, and name any other. A `repr` may hold an address."""
    if isinstance(value, np.generic):  # the text of a float32 has only the digits that count
        value = float(str(value)) if isinstance(value, np.floating) else value.item()
    with suppress(TypeError, ValueError):
        if len(json.dumps(value)) <= MAX_VALUE_CHARS:
            return value
    return getattr(value, "__name__", f"<{type(value).__name__}>")
