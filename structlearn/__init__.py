"""Training methods for pruning, learning rates and regularization.

:func:`prepare` adds any combination of them to any training loop. Each is plain PyTorch and can also be used alone:
import the module that contains it. :func:`train` trains a whole run from a configuration, like the command
``structlearn train``; :func:`evaluate` and :func:`predict` use its final model.
"""

from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from structlearn import methods as methods
    from structlearn.hpc.errors import ConfigError as ConfigError
    from structlearn.hpc.errors import RunError as RunError
    from structlearn.hpc.predictions import predict as predict
    from structlearn.hpc.scores import evaluate as evaluate
    from structlearn.jobs.ranks.script import train as train
    from structlearn.training import Training as Training
    from structlearn.training import prepare as prepare

__version__ = "0.1.0"
"""Version of the package."""

__all__ = ["ConfigError", "RunError", "Training", "evaluate", "methods", "predict", "prepare", "train"]

_PLACES: Final = {
    "ConfigError": "hpc.errors",
    "RunError": "hpc.errors",
    "Training": "training",
    "evaluate": "hpc.scores",
    "predict": "hpc.predictions",
    "prepare": "training",
    "train": "jobs.ranks.script",
}
"""The module that defines each lazily imported name."""


def __getattr__(name: str) -> Any:
    """Import a public name on first use, so that reading the version does not import torch."""
    from importlib import import_module

    if name == "methods":
        return import_module("structlearn.methods")
    if name in _PLACES:
        return getattr(import_module(f"structlearn.{_PLACES[name]}"), name)
    raise AttributeError(f"module 'structlearn' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
