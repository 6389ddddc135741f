"""The site preset: a YAML file with default ``resources`` for every sweep on a cluster."""

import os
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from pydantic import TypeAdapter, ValidationError

from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.error_messages import explain_validation_error
from structlearn.hpc.config.user_input import normalize_input
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.resources import Resources

PRESET_VARIABLE: Final = "STRUCTLEARN_SITE"
"""Environment variable that names a preset to use instead of the one in the home folder; empty disables presets."""
DEFAULT_PRESET: Final = "~/.config/structlearn/site.yaml"
_FORBIDDEN_KEYS: Final = ("ranks", "nodes", "site")
"""Keys that a preset must not set. The number of ranks changes results, and a sweep file means the same everywhere."""


def apply_site_preset(resources: Resources, given: Mapping[str, Any]) -> Resources:
    """Return resources with the preset's values for the keys missing from `given`, and with its path as `site`.

    The options under `sbatch` are merged one by one.

    Raises:
        ConfigError: the preset is unreadable or invalid.
    """
    named = resources.site if "site" in given else _default_preset_path()
    if not named:
        return resources
    path = Path(named).absolute()
    values = _read_preset(path)
    options = _normalize_sbatch_options(values.get("sbatch", {})) | _normalize_sbatch_options(resources.sbatch)
    rest = {key: value for key, value in values.items() if key not in given}
    return replace(resources, **rest | {"sbatch": options, "site": str(path)})


def _default_preset_path() -> str:
    home = os.path.expanduser(DEFAULT_PRESET)  # noqa: PTH111 - pathlib raises if there is no home
    return os.environ.get(PRESET_VARIABLE, home if os.path.lexists(home) else "")


def _normalize_sbatch_options(options: Mapping[str, Any]) -> dict[str, Any]:
    return {"clusters" if key == "cluster" else key.replace("_", "-"): value for key, value in options.items()}


def _read_preset(path: Path) -> dict[str, Any]:
    """Return the validated values of a preset. Its keys are at the top level, or under `resources` as in a sweep."""
    try:
        values = yaml_io.load_yaml(path) or {}
    except OSError as error:
        raise ConfigError(
            f"resources.site: {path} cannot be read ({error.strerror}); give the path of a YAML file, or null for none"
        ) from None
    if isinstance(values, dict) and list(values) == ["resources"]:
        values = values["resources"] or {}
    if not isinstance(values, dict):
        raise ConfigError(f"{path}: got {values!r}, but a preset has keys of resources; write them as partition: NAME")
    values = normalize_input(values, Resources)
    try:
        checked = TypeAdapter(Resources).validate_python(values)
    except ValidationError as error:
        raise ConfigError([f"{path}: {problem}" for problem in explain_validation_error(error, Resources)]) from None
    problems = [f"{key}: not allowed in a preset; set it in the sweep file" for key in _FORBIDDEN_KEYS if key in values]
    if problems := problems + Resources(sbatch=checked.sbatch).problems():
        raise ConfigError([f"{path}: {problem}" for problem in problems])
    return {key: getattr(checked, key) for key in values}
