"""The site preset: a YAML file with default ``resources`` for every sweep on a cluster."""

import os
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from pydantic import TypeAdapter, ValidationError

from structlearn.hpc.config import yamls
from structlearn.hpc.config.explain import explain
from structlearn.hpc.config.typed import meant
from structlearn.hpc.errors import ConfigError
from structlearn.jobs.sweep.resources import Resources

VARIABLE: Final = "STRUCTLEARN_SITE"
"""Environment variable that names a preset to use instead of the one in the home folder; empty disables presets."""
HOME: Final = "~/.config/structlearn/site.yaml"
_OF_SWEEPS: Final = ("ranks", "nodes", "site")
"""Keys that a preset must not set. The number of ranks changes results, and a sweep file means the same everywhere."""


def applied(resources: Resources, given: Mapping[str, Any]) -> Resources:
    """Return resources with the preset's values for the keys missing from `given`, and with its path as `site`.

    The options under `sbatch` are merged one by one.

    Raises:
        ConfigError: the preset is unreadable or invalid.
    """
    named = resources.site if "site" in given else _default()
    if not named:
        return resources
    path = Path(named).absolute()
    values = _read(path)
    options = _spelled(values.get("sbatch", {})) | _spelled(resources.sbatch)
    rest = {key: value for key, value in values.items() if key not in given}
    return replace(resources, **rest | {"sbatch": options, "site": str(path)})


def _default() -> str:
    home = os.path.expanduser(HOME)  # noqa: PTH111 - pathlib raises if there is no home
    return os.environ.get(VARIABLE, home if os.path.lexists(home) else "")


def _spelled(options: Mapping[str, Any]) -> dict[str, Any]:
    return {"clusters" if key == "cluster" else key.replace("_", "-"): value for key, value in options.items()}


def _read(path: Path) -> dict[str, Any]:
    """Return the validated values of a preset. Its keys are at the top level, or under `resources` as in a sweep."""
    try:
        values = yamls.load(path) or {}
    except OSError as error:
        raise ConfigError(
            f"resources.site: {path} cannot be read ({error.strerror}); give the path of a YAML file, or null for none"
        ) from None
    if isinstance(values, dict) and list(values) == ["resources"]:
        values = values["resources"] or {}
    if not isinstance(values, dict):
        raise ConfigError(f"{path}: got {values!r}, but a preset has keys of resources; write them as partition: NAME")
    values = meant(values, Resources)
    try:
        checked = TypeAdapter(Resources).validate_python(values)
    except ValidationError as error:
        raise ConfigError([f"{path}: {problem}" for problem in explain(error, Resources)]) from None
    problems = [f"{key}: not allowed in a preset; set it in the sweep file" for key in _OF_SWEEPS if key in values]
    if problems := problems + Resources(sbatch=checked.sbatch).problems():
        raise ConfigError([f"{path}: {problem}" for problem in problems])
    return {key: getattr(checked, key) for key in values}
