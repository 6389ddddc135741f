"""A non-blocking mean over ranks of compressed blocks, with error feedback."""

from collections.abc import Iterator
from typing import Final

import torch
from torch import Tensor

from structlearn.arguments.method_defaults import CODEC_BLOCK
from structlearn.hpc.comm.communicator import AllToAll, PendingMean
from structlearn.hpc.exchange.compressed.codecs import Codec
from structlearn.hpc.exchange.messages.flat_weights import BUCKET_NUMEL

_LABEL: Final = "average compressed changes of the weights"


class CompressedMean:
    """A mean in flight. What compression leaves out stays in the ranks' residuals, so nothing is lost.

    Message order for W ranks, with the blocks split into W shards:

    1. Each rank encodes shard j of its residual, and sends it to rank j.
    2. It adds what it has received to its own shard of its residual, and encodes that sum.
    3. It sends the sum to every other rank.

    So a rank sends less than twice its encoded blocks, however many ranks there are (as in 1-bit Adam; Tang et al.
    2021). Two ranks send as many bytes by swapping all their blocks, which takes one trip and one encoding.

    Args:
        group: the ranks.
        rank: this rank.
        size: the number of ranks.
        codec: the compression.
        residual: this rank's summand, (a multiple of ``size``, CODEC_BLOCK). It belongs to the mean until that is done.
    """

    def __init__(self, group: AllToAll, rank: int, size: int, codec: Codec, residual: Tensor) -> None:
        self._group, self._rank, self._size, self._codec, self._residual = group, rank, size, codec, residual
        self.nbytes = len(residual) * codec.block_bytes
        """The bytes of the encoded blocks."""
        self.summands = self._empty_rows(2 if size == 2 else 1, len(residual))
        """The result, for :func:`decode_mean`: encoded summands, (1 or 2, blocks, bytes), the same on all ranks."""
        self._phases = self._swap() if size == 2 else self._reduce_and_gather()
        self._pending: PendingMean | None = next(self._phases)

    def queue_all(self, stream: torch.cuda.Stream) -> None:
        """With NCCL, queue steps 2 and 3 right after the start. They wait on a side stream, so training continues.

        A kernel of NCCL runs until all ranks have started theirs. If a poll started step 3, one rank could then block
        in ``torch.cuda.synchronize()``, while the others, which have not started it, wait for that rank on the host.
        """
        if self._size == 2:
            return
        assert self._pending is not None
        stream.wait_stream(torch.cuda.current_stream(self._residual.device))
        with torch.cuda.stream(stream):
            self._pending.wait()
            self._pending = next(self._phases)

    def done(self) -> bool:
        """Make progress, and return whether the mean is ready."""
        while self._pending is not None and self._pending.done():
            self._pending = next(self._phases, None)
        return self._pending is None

    def wait(self) -> None:
        """Wait until the mean is ready, with the deadline."""
        while self._pending is not None:
            self._pending.wait()
            self._pending = next(self._phases, None)

    def _swap(self) -> Iterator[PendingMean]:
        own = self._encode(self._residual, torch.empty_like(self.summands[0]))
        yield self._group.start(own.view(1, -1).expand(2, -1), self.summands.view(2, -1), _LABEL)

    def _reduce_and_gather(self) -> Iterator[PendingMean]:
        size, rank, length = self._size, self._rank, len(self._residual) // self._size
        out, into = self._empty_rows(size, length), self._empty_rows(size, length)
        shards = self._residual.view(size, length, CODEC_BLOCK)
        for others in (slice(rank), slice(rank + 1, size)):
            self._encode(shards[others].flatten(0, 1), out[others].flatten(0, 1))
        out[rank] = 0  # which every codec decodes to zeros: this rank's shard is added without compression
        yield self._group.start(out.view(size, -1), into.view(size, -1), _LABEL)
        for rows in _chunks(length, size):
            shards[rank, rows] += _decode_sum(self._codec, into[:, rows])
        own = self._encode(shards[rank], out[rank])
        yield self._group.start(own.view(1, -1).expand(size, -1), self.summands.view(size, -1), _LABEL)

    def _encode(self, blocks: Tensor, into: Tensor) -> Tensor:
        for rows in _chunks(len(blocks)):
            into[rows] = self._codec.encode_with_feedback_(blocks[rows])
        return into

    def _empty_rows(self, count: int, blocks: int) -> Tensor:
        return self._residual.new_empty((count, blocks, self._codec.block_bytes), dtype=torch.uint8)


def decode_mean(codec: Codec, summands: Tensor, size: int) -> Tensor:
    """Return the mean over ``size`` ranks, from some or all blocks of :attr:`CompressedMean.summands`."""
    return _decode_sum(codec, summands).div_(size)


def _decode_sum(codec: Codec, summands: Tensor) -> Tensor:
    decoded = codec.decode(summands.flatten(0, 1).contiguous()).view(len(summands), -1, CODEC_BLOCK)
    if len(decoded) > 2:
        return decoded.sum(0)
    return decoded[0] if len(decoded) == 1 else decoded[0].add_(decoded[1])


def _chunks(blocks: int, copies: int = 1) -> Iterator[slice]:
    """Split blocks into ranges of which that many copies fit into a bucket."""
    length = max(1, BUCKET_NUMEL // (CODEC_BLOCK * copies))
    return (slice(start, start + length) for start in range(0, blocks, length))
