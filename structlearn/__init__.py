"""Training methods for pruning, learning rates and regularization.

:func:`optimizer` adds them to a training script in one line, and :func:`prepare` adds any combination of them to any
training loop. Each is plain PyTorch and can also be used alone: import the module that contains it. :func:`train`
trains a whole run from a model and data, or from a configuration like the command ``structlearn train``. :func:`load`
returns its final model, which :func:`evaluate` and :func:`predict` use. :func:`save_pruned` and :func:`load_pruned`
store a pruned model without pickle. :func:`job` connects a script of your own to a sweep.
"""

import os
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from structlearn import methods as methods
    from structlearn.hpc.callbacks.callback import Callback as Callback
    from structlearn.hpc.callbacks.callback import CallbackContext as CallbackContext
    from structlearn.hpc.exchange.custom.base import CustomExchange as CustomExchange
    from structlearn.hpc.own_loop import DistributedTraining as DistributedTraining
    from structlearn.hpc.own_loop.process_rank import rank as rank
    from structlearn.hpc.own_loop.process_rank import world_size as world_size
    from structlearn.hpc.runtime.errors import ConfigError as ConfigError
    from structlearn.hpc.runtime.errors import RunError as RunError
    from structlearn.hpc.script.job import Job as Job
    from structlearn.hpc.script.job import job as job
    from structlearn.hpc.trained.load_model import load as load
    from structlearn.hpc.trained.predictions import predict as predict
    from structlearn.hpc.trained.pruned_folder import load_pruned as load_pruned
    from structlearn.hpc.trained.pruned_folder import save_pruned as save_pruned
    from structlearn.hpc.trained.score_samples import evaluate as evaluate
    from structlearn.jobs.ranks.python_api import train as train
    from structlearn.pruning.custom_pruner import CustomPruner as CustomPruner
    from structlearn.training import Training as Training
    from structlearn.training import prepare as prepare
    from structlearn.training.one_line import optimizer as optimizer

__version__ = "0.8.0"
"""Version of the package."""

__all__ = [
    "Callback",
    "CallbackContext",
    "ConfigError",
    "CustomExchange",
    "CustomPruner",
    "DistributedTraining",
    "Job",
    "RunError",
    "Training",
    "evaluate",
    "job",
    "load",
    "load_pruned",
    "methods",
    "optimizer",
    "predict",
    "prepare",
    "rank",
    "save_pruned",
    "train",
    "world_size",
]

_LAZY_IMPORTS: Final = {
    "Callback": "hpc.callbacks.callback",
    "CallbackContext": "hpc.callbacks.callback",
    "ConfigError": "hpc.runtime.errors",
    "CustomExchange": "hpc.exchange.custom.base",
    "CustomPruner": "pruning.custom_pruner",
    "DistributedTraining": "hpc.own_loop",
    "Job": "hpc.script.job",
    "RunError": "hpc.runtime.errors",
    "Training": "training",
    "OneLineTraining": "hpc.own_loop.one_line_training",  # not public: for `optimizer`, a layer below it
    "evaluate": "hpc.trained.score_samples",
    "job": "hpc.script.job",
    "load": "hpc.trained.load_model",
    "load_pruned": "hpc.trained.pruned_folder",
    "optimizer": "training.one_line",
    "predict": "hpc.trained.predictions",
    "prepare": "training",
    "rank": "hpc.own_loop.process_rank",
    "save_pruned": "hpc.trained.pruned_folder",
    "train": "jobs.ranks.python_api",
    "world_size": "hpc.own_loop.process_rank",
}
"""The module that defines each lazily imported name."""


def __getattr__(name: str) -> Any:
    """Import a public name on first use, so that reading the version does not import torch."""
    if name == "methods":
        return import_module(f"structlearn.{name}")
    if name in _LAZY_IMPORTS:
        return getattr(import_module(f"structlearn.{_LAZY_IMPORTS[name]}"), name)
    raise AttributeError(f"module 'structlearn' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


if "STRUCTLEARN_CODE_OVERLAY" in os.environ:  # only below a run of a sweep
    import_module("structlearn.hpc.code_copy.late_start").use_submitted_code()
