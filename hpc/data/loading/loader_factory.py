"""The choice of a dataset's loader."""

import math

import torch

from structlearn.hpc.config.sections.data import (
    DataConfig,
)
from structlearn.hpc.data.dataset import DataSet, TensorSamples
from structlearn.hpc.data.loading.batch_loader import BatchLoader
from structlearn.hpc.data.loading.in_memory import InMemoryLoader
from structlearn.hpc.data.loading.prefetching_loader import PrefetchingLoader, StreamLoader
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.tasks.batch_tree import iter_tensors


def build_loader(
    dataset: DataSet,
    config: DataConfig,
    device: torch.device,
    *,
    seed: int,
    rank: int | None,
    world_size: int,
    channels_last: bool = False,
    sharing: int = 1,
    cores: int = 1,
    deadline_s: float = math.inf,
    keep: bool = False,
) -> BatchLoader:
    """Return one rank's loader for a dataset: in-memory, or prefetching for samples that are read lazily.

    Args:
        dataset: the samples.
        config: the ``data`` section.
        device: the device of the batches.
        seed: the master seed.
        rank: this rank's index among the training ranks; None: it does not train.
        world_size: number of training ranks.
        channels_last: return images in torch's channels-last memory format.
        sharing: number of ranks that share the device.
        cores: number of this rank's cores, each of which gets a reader thread.
        deadline_s: how long those threads may take for a few samples. Custom data has that of its ``ReadLimits``.
        keep: whether evaluation batches may be cached, because nothing modifies them in place.

    Raises:
        ConfigError: there are too few samples for one global batch, or a key does not apply to such samples.
    """
    has_images = len(dataset.input_shape) == 3 or any(each.dim() == 4 for each in iter_tensors(dataset.example_batch))
    if channels_last and not has_images:
        raise ConfigError(
            f"compute.channels_last: only images have channels, but a sample of {dataset.name} is "
            f"{dataset.input_shape}; leave it false"
        )
    if isinstance(dataset.train, TensorSamples):
        return InMemoryLoader(
            dataset, config, device, seed=seed, rank=rank, world_size=world_size, channels_last=channels_last,
            sharing=sharing, keep=keep, deadline_s=deadline_s,
        )  # fmt: skip
    if config.placement == "device":
        raise ConfigError(
            f"data.placement: device is for data in memory, and {dataset.name} gives samples one by one; leave it out"
        )
    loader = StreamLoader if dataset.train.is_stream else PrefetchingLoader
    return loader(
        dataset, config.batch_size, device, seed=seed, rank=rank, world_size=world_size, channels_last=channels_last,
        threads=getattr(config, "threads", None) or cores, ahead=config.prefetch,
        deadline_s=deadline_s,
    )  # fmt: skip
