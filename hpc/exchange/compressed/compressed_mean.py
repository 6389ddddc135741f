"""A non-blocking mean of compressed blocks over all ranks, which the training thread drives."""

from collections.abc import Callable, Iterator
from typing import Final

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from structlearn.arguments.method_defaults import CODEC_BLOCK
from structlearn.hpc.comm.communicator import AllToAll, PendingMean
from structlearn.hpc.exchange.compressed.rounds import Rounds

POLLS_PER_BACKWARD: Final = 16
"""How often a backward pass drives the transfer. MPI moves a message only while both sides call it."""


def poll_during_backward(model: nn.Module, poll: Callable[[Tensor], None]) -> list[RemovableHandle]:
    """Return new hooks that call a function several times in each backward pass."""
    trained = [each for each in model.parameters() if each.requires_grad]
    polling = trained[::-1][:: max(1, len(trained) // POLLS_PER_BACKWARD)]
    return [each.register_post_accumulate_grad_hook(poll) for each in polling]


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
        rounds: the arithmetic, with the codec.
        residual: this rank's summand, (a multiple of ``size``, CODEC_BLOCK). It belongs to the mean until that is done.
        label: names the operation in the timeout error.
    """

    def __init__(self, group: AllToAll, rank: int, size: int, rounds: Rounds, residual: Tensor, label: str) -> None:
        self._group, self._rank, self._size, self._rounds, self._residual = group, rank, size, rounds, residual
        self._label = label
        self.nbytes = len(residual) * rounds.codec.block_bytes
        """The bytes of the encoded blocks."""
        self.summands = self._empty_rows(2 if size == 2 else 1, len(residual))
        """The sum over the ranks: encoded summands, (1 or 2, blocks, bytes), the same on all ranks."""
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
        own = self._rounds.encode_with_feedback_(self._residual, torch.empty_like(self.summands[0]))
        yield self._group.start(own.view(1, -1).expand(2, -1), self.summands.view(2, -1), self._label)

    def _reduce_and_gather(self) -> Iterator[PendingMean]:
        size, rank, length = self._size, self._rank, len(self._residual) // self._size
        out, into = self._empty_rows(size, length), self._empty_rows(size, length)
        shards = self._residual.view(size, length, CODEC_BLOCK)
        for others in (slice(rank), slice(rank + 1, size)):
            self._rounds.encode_with_feedback_(shards[others].flatten(0, 1), out[others].flatten(0, 1))
        out[rank] = 0  # which every codec decodes to zeros: this rank's shard is added without compression
        yield self._group.start(out.view(size, -1), into.view(size, -1), self._label)
        self._rounds.add_sum_(shards[rank], into)
        own = self._rounds.encode_with_feedback_(shards[rank], out[rank])
        yield self._group.start(own.view(1, -1).expand(size, -1), self.summands.view(size, -1), self._label)

    def _empty_rows(self, count: int, blocks: int) -> Tensor:
        return self._residual.new_empty((count, blocks, self._rounds.codec.block_bytes), dtype=torch.uint8)
