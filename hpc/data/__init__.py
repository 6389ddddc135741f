"""Datasets and their loaders.

``load_dataset`` reads and splits what the ``data`` section names, using the readers in ``published``, ``tables``,
``custom``, ``trees`` and ``image_dataset``. ``build_loader`` returns a ``BatchLoader`` from ``loading``, which yields
batches.
"""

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
