"""Find the tensors that a checkpoint would store more than once.

### Repeated tensors

Since version 2, equal tensors of at least 64 KiB are stored once: tied weights, a selected model that is also the
current one, and what other ranks have in common with rank 0. Every path still opens with h5py. Within a file, the
datasets share their bytes. Otherwise the path is an external link to another file of the same folder.

Frozen parameters and the teacher of `budget` are in `frozen.h5`, named by a digest of their content. While they stay
the same, it is a hard link to the file of the checkpoint before; without hard links it is written again. So each
checkpoint's folder is complete, and can be copied or deleted alone. Damage to this file affects all checkpoints that
share it. The next save replaces it, and the file of any checkpoint with the same frozen weights repairs it. With
`compute.shard`, each further rank has such a file for its shards, as `frozen-0001.h5`.

Version 1 has no links and no `frozen.h5`, and is otherwise the same.
"""

import hashlib
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from torch import Tensor

from structlearn.hpc.files.checkpoints.snapshot import Link, flatten_storable, to_array
from structlearn.torch_utils.state_tree import view_key

FROZEN_FILE: Final = "frozen.h5"
MIN_BYTES: Final = 1 << 16


@dataclass
class Repeats:
    """What a rank leaves out of its files."""

    links: dict[str, dict[str, Link]] = field(default_factory=dict)
    """Where a tensor is stored instead, by its file and its path."""
    frozen: dict[str, Tensor] = field(default_factory=dict)
    """The content of its :func:`frozen_file`. Other ranks than 0 have only shards there."""


def frozen_file(rank: int) -> str:
    """Return the name of the file with a rank's frozen tensors."""
    return f"frozen-{rank:04d}.h5" if rank else FROZEN_FILE


def find_repeats(
    states: Mapping[str, Any], frozen: Iterable[Tensor], rank: int, all_gather: Callable[[Any, str], list[Any]]
) -> Repeats:
    """Compare the tensors of all ranks by their content. Collective.

    Args:
        states: this rank's states, by their files. Of equal tensors, the first is stored.
        frozen: tensors that are likely to be the same in the next checkpoint. They are compared all the same.
        rank: this rank.
        all_gather: that of the communicator.
    """
    tensors = {
        Link(file, path): tensor
        for file, state in states.items()
        for path, tensor in flatten_storable(state)[1].items()
        if tensor.nbytes >= MIN_BYTES
    }
    frozen_views = {view_key(tensor) for tensor in flatten_storable(list(frozen))[1].values()}
    # A few entries tell most tensors apart, so only the others are read in full.
    samples = {place: tensor_digest(_sample(tensor))[:8] for place, tensor in tensors.items()}
    counts = Counter(sample for of_rank in all_gather(list(samples.values()), "compare tensors") for sample in of_rank)
    repeats, digests = Repeats(), {}
    for place, tensor in tensors.items():
        is_frozen = view_key(tensor) in frozen_views and (rank == 0 or place.path.startswith("shards/"))
        if is_frozen or counts[samples[place]] > 1:
            digests[place] = tensor_digest(tensor)
        if is_frozen:
            repeats.frozen[digests[place]] = tensor

    stored = {digest: Link(frozen_file(rank), digest) for digest in repeats.frozen}
    for place, digest in digests.items():
        stored.setdefault(digest, place)
    stored |= all_gather(stored if rank == 0 else None, "hear which tensors rank 0 stores")[0]
    for place, digest in digests.items():
        file, path = stored[digest]
        if (file, path) != place:
            repeats.links.setdefault(place.file, {})[place.path] = Link("" if file == place.file else file, path)
    return repeats


def _sample(tensor: Tensor) -> Tensor:
    return tensor[tuple(slice(None, None, 1 + size // 16) for size in tensor.shape)]


def tensor_digest(tensor: Tensor) -> str:
    """Return 128 bits that identify a tensor's dtype, shape and content."""
    digest = hashlib.sha256(f"{tensor.dtype} {list(tensor.shape)}".encode())
    digest.update(to_array(tensor).data)
    return digest.hexdigest()[:32]
