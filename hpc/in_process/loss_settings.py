"""The settings of a loss that is given as an object. The configuration has only its name, so they are kept beside it.

Otherwise ``Pinball(0.95)`` would get the result of ``Pinball(0.5)`` from the same folder.
"""

import json
from functools import partial
from pathlib import Path
from textwrap import shorten
from typing import Any

from torch import nn

from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.run_folder import LOSS_SETTINGS_FILE, has_results
from structlearn.hpc.runtime.errors import ConfigError


def save_loss_settings(loss: Any, run_dir: Path) -> None:
    """Write the settings of a new run's loss, also if it has none: the folder may have those of a failed start."""
    write_atomically(run_dir / LOSS_SETTINGS_FILE, json.dumps(_settings(loss)))


def check_loss_settings(loss: Any, run_dir: Path) -> None:
    """Raise ConfigError if a run has begun with another value of one of the loss's settings."""
    path = run_dir / LOSS_SETTINGS_FILE
    if not path.exists() or not has_results(run_dir):
        return
    begun = json.loads(path.read_bytes())
    for name, value in _settings(loss).items():
        if begun.get(name, value) != value:
            raise ConfigError(
                f"loss: its {name} is {shorten(value, 80)}, but the run in {run_dir} has begun with "
                f"{shorten(begun[name], 80)}; give another run_dir, or the earlier loss"
            )


def _settings(loss: Any) -> dict[str, str]:
    """Return the numbers, and lists of them, in a module's attributes or a partial's keywords. No run changes these."""
    values: dict[str, Any] = {}
    if isinstance(loss, partial):
        values = loss.keywords
    elif isinstance(loss, nn.Module):
        for path, module in loss.named_modules():
            own = {name: value for name, value in vars(module).items() if name != "training" and name[0] != "_"}
            values |= {f"{path}.{name}".lstrip("."): value for name, value in own.items()}
    return {name: repr(value) for name, value in values.items() if _is_numeric(value)}


def _is_numeric(value: Any) -> bool:
    if type(value) in {list, tuple}:
        return bool(value) and all(map(_is_numeric, value))
    return type(value) in {bool, int, float}
