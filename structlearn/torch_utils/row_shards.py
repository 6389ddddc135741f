"""The rows of a matrix that a rank holds under FSDP, and their exchange with the neighboring ranks."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, distributed

from structlearn.torch_utils.shards import full_tensor, is_sharded, local_shard, part_for
from structlearn.torch_utils.traffic import count_all_reduce, count_message


def overlap(first: range, second: range) -> range:
    """Return the rows that are in both ranges."""
    return range(max(first.start, second.start), min(first.stop, second.stop))


@dataclass(frozen=True)
class RowShard:
    """The rows on which a rank works. Without a group, these are all rows, and sharded tensors are gathered.

    Attributes:
        length: The number of rows on all ranks together.
        group: The process group of the ranks that divide them.
        device_type: Where that group communicates. Offloaded shards are elsewhere.
    """

    length: int
    rank: int = 0
    size: int = 1
    group: Any = None
    device_type: str = ""

    @classmethod
    def of(cls, matrices: Sequence[Any]) -> RowShard:
        """Return this rank's rows if matrices of one shape are all split alike and only by rows, else all rows."""
        length = matrices[0].shape[0]
        if not all(map(is_sharded, matrices)):
            return cls(length)
        from torch.distributed.tensor import Shard

        (mesh, placements), *others = {(matrix.device_mesh, matrix.placements) for matrix in matrices}
        axis, *other_axes = [axis for axis, placement in enumerate(placements) if not placement.is_replicate()] or [0]
        if others or other_axes or type(placements[axis]) is not Shard or placements[axis].dim != 0:
            return cls(length)
        return cls(length, mesh.get_local_rank(axis), mesh.size(axis), mesh.get_group(axis), mesh.device_type)

    def rows_of(self, rank: int) -> range:
        """Return the rows of a rank, as `torch.chunk` divides them. The last ranks may have none."""
        count = math.ceil(self.length / self.size)
        return range(self.length)[rank * count : (rank + 1) * count]

    @property
    def rows(self) -> range:
        """The rows of this rank."""
        return self.rows_of(self.rank)

    def read(self, tensor: Tensor) -> Tensor:
        """Return these rows of a tensor that is split like the matrices. Collective if it must be gathered."""
        return full_tensor(tensor) if self.group is None else local_shard(tensor)

    def part_for(self, target: Tensor, values: Tensor) -> Tensor:
        """Return what of the values of these rows belongs to the memory of `target`."""
        return part_for(target, values) if self.group is None else values

    def all_reduce_(self, values: Tensor) -> None:
        """Sum a contiguous tensor over the ranks."""
        if self.size > 1:
            total = values.to(self.device_type)
            count_all_reduce(total.nbytes, self.size)
            distributed.all_reduce(total, group=self.group)
            if total is not values:
                values.copy_(total)

    def _rows_in_blocks(self, rank: int, block: int) -> range:
        """Return the rows of the whole blocks in which a rank has rows."""
        rows = overlap(self.rows_of(rank), range(self.length // block * block))
        return range(rows.start // block * block, math.ceil(rows.stop / block) * block) if rows else range(0)

    def complete_blocks(self, matrices: Tensor, block: int) -> Tensor:
        """Extend (matrices, own rows, columns) at both ends, to the borders of blocks of so many rows.

        Collective, unless all shards end at such borders. A rank receives fewer than `block` rows at either end.
        """
        if self.size == 1 or len(self.rows_of(0)) % block == 0:
            return matrices
        own, needed = self.rows, self._rows_in_blocks(self.rank, block)
        sent = [overlap(own, self._rows_in_blocks(peer, block)) for peer in range(self.size)]
        counts = [len(overlap(needed, self.rows_of(peer))) for peer in range(self.size)]
        sent[self.rank], counts[self.rank] = range(0), 0

        by_row = matrices.transpose(0, 1)
        parts = [by_row.narrow(0, rows.start - own.start, len(rows)) for rows in sent if rows]
        outgoing = torch.cat([by_row[:0], *parts]).to(self.device_type)
        incoming = outgoing.new_zeros(sum(counts), *by_row.shape[1:])
        count_message(outgoing.nbytes)
        distributed.all_to_all_single(incoming, outgoing, counts, list(map(len, sent)), group=self.group)
        before, after = incoming.to(matrices.device).transpose(0, 1).tensor_split([sum(counts[: self.rank])], 1)
        return torch.cat([before, matrices, after], 1)
