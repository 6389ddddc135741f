"""Read several small batches of lazy rows at once, so that enough reads overlap whatever the batch size."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

import numpy as np
import torch
from torch import Tensor

from structlearn.hpc.data.dataset import TensorSamples
from structlearn.hpc.data.reading.prefetch import pin_batch
from structlearn.tasks.batch_tree import Batch

GROUP_SAMPLES: Final = 256
"""The first two reads of a group overlap with no other. With this many, they take a fifth of the group's time."""
MAX_GROUP_BYTES: Final = 1 << 23


class BatchGroup(NamedTuple):
    """The batches of a group that could be read, and the error that is due after them."""

    batches: Sequence[Batch]
    error: Exception | None = None


def group_size(samples: TensorSamples) -> int:
    """Return the number of samples at which a group is full; 1 if they are in memory."""
    if not samples.is_lazy:
        return 1
    return max(1, min(GROUP_SAMPLES, MAX_GROUP_BYTES * len(samples) // samples.nbytes))


def group_indices(batches: Iterable[Tensor], size: int) -> Iterator[list[Tensor]]:
    """Yield the indices of consecutive batches, as few at a time as have `size` samples.

    The first batch comes alone, because many callers need no other.
    """
    group, count = list[Tensor](), size
    for index in batches:
        group.append(index)
        count += index.shape[0]
        if count >= size:
            yield group
            group, count = [], 0
    if group:
        yield group


def read_group(samples: TensorSamples, group: Sequence[Tensor], device: torch.device) -> BatchGroup:
    """Read batches, and pin them for a device."""
    if len(group) == 1:
        return BatchGroup([pin_batch(samples[group[0]], device)])
    try:
        joined = samples[torch.cat(list(group))]
    except Exception as error:  # noqa: BLE001 - raised when its batch is due, which a short run may never reach
        return _read_until_error(samples, group, device, error)
    ends = np.cumsum([index.shape[0] for index in group])[:-1]
    # The copies give each batch memory of its own. numpy makes them, because torch would start a thread for each core.
    inputs, targets = ([torch.from_numpy(rows.copy("K")) for rows in np.split(part.numpy(), ends)] for part in joined)
    return BatchGroup([pin_batch(batch, device) for batch in zip(inputs, targets, strict=True)])


def _read_until_error(
    samples: TensorSamples, group: Sequence[Tensor], device: torch.device, error: Exception
) -> BatchGroup:
    """Find the batch that has made a group fail. An error that does not recur is due at once."""
    batches = []
    for index in group:
        try:
            batches.append(pin_batch(samples[index], device))
        except Exception as own_error:  # noqa: BLE001 - raised when the batch is due
            return BatchGroup(batches, own_error)
    return BatchGroup([], error)
