"""``structlearn signal``: report how activations and gradients propagate through a model at initialization."""

import json
import sys
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, NamedTuple

from structlearn.hpc.config.check import check
from structlearn.hpc.config.read import understood, values_in
from structlearn.hpc.config.root import Config
from structlearn.hpc.errors import RunError
from structlearn.hpc.output import say

OF_SWEEPS: Final = ("sweep", "resources")
"""Sections that a sweep file has in addition to those of a run."""


class Measured(NamedTuple):
    """A signal propagation report."""

    title: str
    text: str
    values: dict[str, Any]


def measure(path: Path | None, overrides: Sequence[str]) -> Measured:
    """Measure the model of a configuration. Only seed, data, model, pruning and sparsity matter.

    Raises:
        ConfigError: the configuration is invalid.
        RunError: torch is missing, or the data cannot be read.
    """
    values = values_in(path, overrides)
    whole = understood({key: value for key, value in values.items() if key not in OF_SWEEPS})
    if "sweep" in values:
        _tell("the values under sweep are left out; give one of them as --KEY VALUE")
    with TemporaryDirectory() as empty:
        config = Config(
            run_dir=empty, seed=whole.seed, epochs=whole.epochs, data=whole.data, model=whole.model,
            pruning=whole.pruning, sparsity=whole.sparsity, loss=whole.loss,
        )  # fmt: skip
        check(config, None, 1)
        if find_spec("torch") is None:
            raise RunError("signal needs torch, not installed here; pip install 'structlearn[train]'")
        from structlearn.hpc.propagation import measure as of_network

        found = of_network(config, _tell)
    keys = [getattr(config.model, key, None) for key in ("activation", "initialisation", "residual_scale")]
    options = "".join(f", {each}" for each in keys if each not in {None, "he", "none"})
    return Measured(f"{config.model.name}{options}, on {config.data.name}", str(found), found.as_dict())


def show(measured: Measured, picture: Path | None, *, as_json: bool) -> None:
    """Print a report and the path of its figure."""
    if as_json:
        say(json.dumps(measured.values | {"figure": picture and str(picture)}), sys.stdout)
        return
    drawn = picture or "none; pip install 'structlearn[analysis]' for one"
    say(f"{measured.title}\n\n{measured.text}\nfigure: {drawn}", sys.stdout)


def _tell(text: str) -> None:
    say(f"structlearn: {text}", sys.stderr)
