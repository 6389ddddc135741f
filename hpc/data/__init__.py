"""Datasets and their loaders.

``load_dataset`` reads and splits what the ``data`` section names, using the readers in ``published``, ``tables``,
``custom``, ``trees`` and ``image_dataset``. ``build_loader`` returns a ``BatchLoader`` from ``loading``, which yields
batches.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from structlearn.hpc.data.dataset import DataSet, TensorSamples
    from structlearn.hpc.data.dataset_builder import limit_evaluation_samples, load_dataset, read_dataset
    from structlearn.hpc.data.loading.batch_loader import BatchLoader
    from structlearn.hpc.data.loading.in_memory import InMemoryLoader
    from structlearn.hpc.data.loading.loader_factory import build_loader
    from structlearn.hpc.data.prior_training import PriorTraining
    from structlearn.hpc.data.trees.stream_split import ReadLimits

__all__ = [
    "BatchLoader",
    "DataSet",
    "InMemoryLoader",
    "PriorTraining",
    "ReadLimits",
    "TensorSamples",
    "build_loader",
    "limit_evaluation_samples",
    "load_dataset",
    "read_dataset",
]

_LAZY_IMPORTS: Final = {
    "BatchLoader": "loading.batch_loader",
    "DataSet": "dataset",
    "InMemoryLoader": "loading.in_memory",
    "PriorTraining": "prior_training",
    "ReadLimits": "trees.stream_split",
    "TensorSamples": "dataset",
    "build_loader": "loading.loader_factory",
    "limit_evaluation_samples": "dataset_builder",
    "load_dataset": "dataset_builder",
    "read_dataset": "dataset_builder",
}
"""The module that defines each name."""


def __getattr__(name: str) -> Any:
    """Import a name on first use, so that a login node can read ``tables`` without torch."""
    if name in _LAZY_IMPORTS:
        return getattr(import_module(f"{__name__}.{_LAZY_IMPORTS[name]}"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
