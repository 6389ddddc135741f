"""``structlearn signal``: report how activations and gradients propagate through a model at initialization."""

import json
import sys
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.error_messages import SWEEP_SECTIONS
from structlearn.hpc.config.loading import load_raw_values, resolve_config
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.runtime.console import print_line, print_notice
from structlearn.hpc.runtime.errors import ConfigError, RunError


class SignalReport(NamedTuple):
    """A signal propagation report."""

    title: str
    text: str
    values: dict[str, Any]


def run_signal(path: Path | None, overrides: Sequence[str]) -> SignalReport:
    """Measure the model of a configuration. Only seed, data, model, pruning and sparsity matter.

    Raises:
        ConfigError: the configuration is invalid.
        RunError: torch is missing, or the data cannot be read.
    """
    values = load_raw_values(path, overrides)
    whole = resolve_config({key: value for key, value in values.items() if key not in {*SWEEP_SECTIONS, "code"}})
    if whole.task is not None:
        raise ConfigError("task: signal needs a model from one tensor to logits, without a custom task; leave it out")
    if "sweep" in values:
        print_notice("the values under sweep are ignored; give one of them as --KEY VALUE")
    with TemporaryDirectory() as empty:
        config = Config(
            run_dir=empty, seed=whole.seed, epochs=whole.epochs, data=whole.data, model=whole.model,
            pruning=whole.pruning, sparsity=whole.sparsity, loss=whole.loss,
        )  # fmt: skip
        check_config(config, None, 1)
        if find_spec("torch") is None:
            raise RunError("signal needs torch, not installed here; pip install 'structlearn[train]'")
        from structlearn.hpc.methods.signal_propagation import measure_propagation

        found = measure_propagation(config, print_notice)
    keys = [getattr(config.model, key, None) for key in ("activation", "initialisation", "residual_scale")]
    options = "".join(f", {each}" for each in keys if each not in {None, "he", "none"})
    return SignalReport(f"{config.model.name}{options}, on {config.data.name}", str(found), found.as_dict())


def print_signal_report(measured: SignalReport, picture: Path | None, *, as_json: bool) -> None:
    """Print a report and the path of its figure."""
    if as_json:
        print_line(json.dumps(measured.values | {"figure": picture and str(picture)}), sys.stdout)
        return
    drawn = picture or "none; pip install 'structlearn[analysis]' for one"
    print_line(f"{measured.title}\n\n{measured.text}\nfigure: {drawn}", sys.stdout)
