"""Sharded tensors in a checkpoint. Each rank writes its own rows, so a save gathers nothing.

### Sharded tensors

With `compute.shard`, a dict stands in the place of each sharded tensor: `sharded` is a key, `shape` the shape of the
whole tensor, and `ranks` lists the ranks that have its rows, in order. Their files hold these under `shards/KEY`, as
`torch.chunk` splits them. The selected model, `answer`, is always whole.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import replace
from functools import cache, partial
from typing import Any, Final

import torch
from torch import Tensor

from structlearn.hpc.files.checkpoints.manager import LoadedCheckpoint
from structlearn.torch_utils.shards import from_rows, is_sharded, local_shard
from structlearn.torch_utils.state_tree import materialize

_PLACEHOLDER_KEYS: Final = frozenset({"sharded", "shape", "ranks"})


def split_shards(shared: Any, own: Any, rank: int, group_size: int) -> tuple[Any, Any]:
    """Return the shared state and this rank's as they are written. The first group stores the shards of the former."""
    shards: dict[str, Tensor] = {}

    def without_shards(value: Any, key: str, ranks: range) -> Any:
        if is_sharded(value):
            if rank in ranks:
                shards[key] = local_shard(value)
            return {"sharded": key, "shape": list(value.shape), "ranks": list(ranks)}
        if isinstance(value, dict):
            return {name: without_shards(inner, f"{key}:{name}", ranks) for name, inner in value.items()}
        if isinstance(value, list):
            return [without_shards(inner, f"{key}:{index}", ranks) for index, inner in enumerate(value)]
        return value

    first = rank - rank % group_size
    shared = without_shards(shared, "shared", range(group_size))
    return shared, without_shards(own, "rank", range(first, first + group_size)) | {"shards": shards}


def join_shards(loaded: LoadedCheckpoint, mesh: Any, lazy: Collection[str]) -> LoadedCheckpoint:
    """Return a checkpoint whose sharded tensors are on the host, split for a `DeviceMesh`, or whole if that is None."""
    read_rank = cache(loaded.read_rank_state)
    if "shards" not in (loaded.rank_state or read_rank(0)):
        return loaded
    joined = partial(_joined, read=partial(_read_tensor, cache(lambda rank: read_rank(rank)["shards"]), mesh))
    return replace(
        loaded,
        shared=materialize(joined(loaded.shared), lazy),
        rank_state=materialize(joined(loaded.rank_state), lazy),
        read_rank_state=lambda rank: joined(read_rank(rank)),
    )


def _joined(value: Any, read: Callable[[Mapping[str, Any]], Tensor]) -> Any:
    if isinstance(value, Mapping):
        return read(value) if value.keys() == _PLACEHOLDER_KEYS else _JoinedState(value, read)
    if isinstance(value, list):
        return [materialize(_joined(inner, read)) for inner in value]
    return value


class _JoinedState(Mapping[Any, Any]):
    """A saved dict whose sharded tensors are read when they are looked up."""

    def __init__(self, state: Mapping[Any, Any], read: Callable[[Mapping[str, Any]], Tensor]) -> None:
        self._state, self._read = state, read

    def __getitem__(self, key: Any) -> Any:
        return _joined(self._state[key], self._read)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._state)

    def __len__(self) -> int:
        return len(self._state)


def _read_tensor(shards_of: Callable[[int], Mapping[str, Tensor]], mesh: Any, saved: Mapping[str, Any]) -> Tensor:
    """Read only the shards that overlap with this rank's rows."""
    shape, ranks, key = torch.Size(saved["shape"]), saved["ranks"], saved["sharded"]
    wanted = range(shape[0]) if mesh is None else _rows_of(shape[0], mesh.get_local_rank(), mesh.size())
    parts = []
    for position, rank in enumerate(ranks):
        held = _rows_of(shape[0], position, len(ranks))
        start, stop = max(wanted.start, held.start), min(wanted.stop, held.stop)
        if start < stop:
            parts.append(shards_of(rank)[key][start - held.start : stop - held.start])
    rows = torch.cat(parts or [shards_of(ranks[0])[key][:0]])
    return rows if mesh is None else from_rows(rows, shape, mesh).cpu()


def _rows_of(length: int, position: int, count: int) -> range:
    chunk = -(-length // count)
    return range(length)[position * chunk : (position + 1) * chunk]
