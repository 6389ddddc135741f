"""Check pretrained weights (``model.weights``) as far as possible without loading them."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from structlearn.hpc.config.checks.problems import collect_problems
from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.model import (
    CustomModel,
)
from structlearn.hpc.run_folder import is_resumable, read_status
from structlearn.hpc.runtime.errors import ConfigError

SAFETENSORS: Final = ".safetensors"
PICKLE_SUFFIXES: Final = (".pt", ".pth", ".bin", ".ckpt", ".pkl", ".pickle", ".tar")
"""Suffixes of files written by torch.save."""


def check_pretrained_weights(given: str) -> None:
    """Raise ConfigError unless the path is a finished run or looks like a weights file."""
    path = Path(given)
    if path.is_dir():
        if load_frozen_config(path) is None:
            raise ConfigError(
                f"model.weights: {given} holds no run (no config.yaml); give the folder of a run, or a file that ends "
                f"in {SAFETENSORS}"
            )
        if (state := read_status(path).get("state", "not known")) != "done":
            raise ConfigError(
                f"model.weights: the run in {given} has not ended (its state is {state}); let it end first: the same "
                f"structlearn train resumes it"
            )
    elif not path.is_file():
        raise ConfigError(
            f"model.weights: there is no {given}; give the folder of a run that has ended, or a file that ends in "
            f"{SAFETENSORS}"
        )
    elif path.suffix in PICKLE_SUFFIXES:
        raise ConfigError(
            f"model.weights: {given} is a pickle, which may run code when it is read; if you trust it, convert it:\n"
            f"  import torch, safetensors.torch as st\n"
            f"  st.save_file(torch.load({given!r}, weights_only=True), {str(path.with_suffix(SAFETENSORS))!r})"
        )
    elif path.suffix != SAFETENSORS:
        raise ConfigError(f"model.weights: got {given}, but a file of weights ends in {SAFETENSORS}; convert it")


def pretrained_problems(config: Config) -> Iterator[str]:
    """Check the pretrained weights, unless the run is resumed and no longer needs them."""
    given = None if isinstance(config.model, CustomModel) else config.model.weights  # a function may load them itself
    if given is not None and not is_resumable(Path(config.run_dir)):
        yield from collect_problems(lambda: check_pretrained_weights(given))
