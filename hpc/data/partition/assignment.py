"""Assign each training sample of a dataset to a rank, as ``data.partition`` says."""

from typing import Any

import numpy as np
import torch

from structlearn.hpc.config.checks.partition_checks import dirichlet_task_problem, stream_problem
from structlearn.hpc.config.sections.data_partition import CustomPartition, DirichletPartition, PartitionConfig
from structlearn.hpc.config.user_code import call_user_function
from structlearn.hpc.data.dataset import DataSet
from structlearn.hpc.data.partition.equal_shares import dirichlet_ranks, random_ranks
from structlearn.hpc.data.reading.rng import seeded_global_rngs
from structlearn.hpc.data.stratified_sampling import Indices
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.migrations.dirichlet_shares import earlier_filling
from structlearn.torch_utils.seeding import make_generator, seed_for


def assign_ranks(
    dataset: DataSet, labels: Indices | None, partition: PartitionConfig, ranks: int, seed: int, defaults_version: int
) -> Indices:
    """Return each training sample's index among the ranks that train, (samples,).

    Args:
        dataset: the samples.
        labels: the class of each training sample; None if they are unknown.
        partition: the section ``data.partition``.
        ranks: number of ranks that train.
        seed: the master seed.
        defaults_version: the run's set of defaults.

    Raises:
        ConfigError: the samples cannot be partitioned in this way, or the user's function fails.
    """
    if dataset.train.is_stream:
        raise ConfigError(stream_problem(dataset.name))
    if isinstance(partition, CustomPartition):
        assert dataset.split is not None
        indices = np.array(dataset.split.indices[0], np.int64)
        arguments = {"indices": indices, "labels": None if labels is None else labels.copy(), "ranks": ranks}
        with seeded_global_rngs(seed_for(seed, "partition")):
            result = call_user_function("data.partition", partition, arguments)
        return _checked_ranks(result, partition.name, len(indices), ranks)
    generator = make_generator(seed, "partition")
    if not isinstance(partition, DirichletPartition):
        return random_ranks(len(dataset.train), ranks, generator)
    if labels is None:
        raise ConfigError(_no_labels_message(dataset))
    return dirichlet_ranks(labels, ranks, partition.alpha, generator, earlier_filling(defaults_version))


def _no_labels_message(dataset: DataSet) -> str:
    if dataset.task != "classification":
        return dirichlet_task_problem(f"the task of {dataset.name} is {dataset.task}")
    return (
        f"data.partition: dirichlet needs each sample's class, but those of {dataset.name} are not known before "
        f"training; list them in the dataset's attribute `targets`, and let any data.collate keep the order and the "
        f"number of its samples"
    )


def _checked_ranks(result: Any, name: str, samples: int, ranks: int) -> Indices:
    """Return what the user's function has returned as an array. Raises ConfigError unless each sample has a rank."""
    advice = f"return one integer from 0 to {ranks - 1} for each of the {samples:,} indices"
    try:
        values = np.asarray(result.detach().cpu() if isinstance(result, torch.Tensor) else result)
    except TypeError, ValueError:  # such as a list of each rank's samples, of unequal lengths
        values = np.empty((), object)
    if values.shape != (samples,) or values.dtype.kind not in "iub":
        got = f"{values.dtype} values of shape {values.shape}" if values.ndim else f"a {type(result).__name__}"
        raise ConfigError(f"data.partition: {name} returned {'None' if result is None else got}; {advice}")
    outside = values[(values < 0) | (values >= ranks)]
    if len(outside):
        raise ConfigError(f"data.partition: {name} returned the rank {outside[0]}; {advice}")
    return values.astype(np.int64)
