"""Give each rank of a run its share of the training samples (``data.partition``)."""

import zlib
from typing import Final

import numpy as np

from structlearn.hpc.comm.communicator import Communicator, find_differing_ranks
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.config.sections.data_partition import CustomPartition
from structlearn.hpc.config.sections.exchange import count_workers
from structlearn.hpc.data import BatchLoader, DataSet
from structlearn.hpc.data.partition.assignment import assign_ranks
from structlearn.hpc.data.partition.class_counts import count_classes
from structlearn.hpc.data.stratified_sampling import Indices
from structlearn.hpc.data.trees.tree_samples import evenly_spaced_indices
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.state.components import RunPartition
from structlearn.tasks.batch_tree import split_batch

CHECKED_LABELS: Final = 32


def partition_samples(
    config: Config, dataset: DataSet, loader: BatchLoader, comm: Communicator
) -> tuple[BatchLoader, RunPartition]:
    """Return a loader of this rank's share, and what the run keeps of all shares. Collective.

    Raises:
        ConfigError: the samples cannot be partitioned, the ranks disagree, or a share is too small for a step.
    """
    partition = config.data.partition
    if partition is None:
        return loader, RunPartition()
    workers = count_workers(config.exchange, comm.size)
    servers = comm.size - workers
    labels = _known_labels(config, dataset, loader)
    sample_ranks = assign_ranks(dataset, labels, partition, workers, config.seed, config.defaults_version)
    checksum = f"{zlib.crc32(sample_ranks.tobytes()):08x}"
    differing = find_differing_ranks(comm, checksum, "compare the partition")
    if differing:
        advice = "install the same version of numpy on their machines"
        if isinstance(partition, CustomPartition):
            advice = "let it draw only from the global generators, which the run seeds, or from one with a fixed seed"
        raise ConfigError(
            f"data.partition: {partition.name} gives other shares on rank {differing[0]} than on rank 0; {advice}"
        )
    _check_share_sizes(config, np.bincount(sample_ranks, minlength=workers))
    class_counts = count_classes(sample_ranks + servers, labels)
    return loader.with_partition(sample_ranks), RunPartition(checksum if workers > 1 else "", class_counts)


def _known_labels(config: Config, dataset: DataSet, loader: BatchLoader) -> Indices | None:
    """Return the class of each training sample; None unless the dataset knows them."""
    strata = dataset.train.strata if dataset.task == "classification" else None
    if strata is None:
        return None
    labels = strata.astype(np.int64)
    if isinstance(config.data, CustomData) and config.data.collate_functions:
        # The labels may have been read through the user's function. One that sorts its batch has mixed them up.
        checked = evenly_spaced_indices(len(labels), CHECKED_LABELS)
        batches = loader.indexed_batches([np.full(config.data.batch_size, index) for index in checked])
        for label, batch in zip(labels[checked], batches, strict=True):
            targets = split_batch(batch)[1]
            if not targets.is_floating_point() and (targets != int(label)).all():
                return None
    return labels


def _check_share_sizes(config: Config, sizes: Indices) -> None:
    """Raise ConfigError if a rank could not take a step."""
    needed, smallest = config.data.batch_size * config.accumulate, int(sizes.min())
    if smallest < needed:
        keys = "data.batch_size" if config.accumulate == 1 else "data.batch_size or accumulate"
        raise ConfigError(
            f"data.partition: the function gives rank {sizes.argmin()} {format_count(smallest, 'sample')}, but a step "
            f"takes {needed:,}; give each rank at least as many{f', or lower {keys}' if smallest else ''}"
        )
