"""Local SGD that averages compressed changes of the weights while the next steps run (``persyn`` with ``compress``).

A round is applied after a fixed number of steps, and a pause only completes its transfer. If it were applied on arrival
or at a pause, results would depend on timing and on checkpoints.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from structlearn.arguments.method_defaults import CODEC_BLOCK
from structlearn.hpc.comm.communicator import AllToAll, Communicator, PendingMean, uses_nccl
from structlearn.hpc.exchange.compressed.codecs import CODECS, Codec
from structlearn.hpc.exchange.local_sgd import LocalSgdStrategy
from structlearn.hpc.exchange.messages.flat_layout import CutTransform
from structlearn.hpc.exchange.messages.flat_weights import Bucket, FlatWeights, chunks
from structlearn.hpc.exchange.messages.pause_schedule import PauseSchedule
from structlearn.methods.exchange import local_sgd

POLLS_PER_BACKWARD: Final = 16
"""How often a backward pass drives the transfer. MPI moves a message only while both sides call it."""
_LABEL: Final = "average compressed changes of the weights"


class CompressedMean:
    """A mean of encoded blocks in flight.

    Message order for W ranks, with the blocks split into W shards:

    1. Each rank sends its shard j to rank j.
    2. It adds what it has received to its residual, and encodes that sum. What the bytes miss stays in the residual.
    3. It sends the sum to every other rank.

    So a rank sends less than twice its encoded blocks, however many ranks there are (as in 1-bit Adam; Tang et al.
    2021). Two ranks send as many bytes by swapping all their blocks, which takes one trip and one encoding.

    Args:
        group: the ranks.
        size: the number of ranks.
        codec: the compression.
        sent: this rank's encoded blocks, a multiple of ``size`` in number.
        residual: the blocks of one shard, or none for two ranks. It belongs to the mean until that is done.
    """

    def __init__(self, group: AllToAll, size: int, codec: Codec, sent: Tensor, residual: Tensor) -> None:
        self._group, self._size, self._codec, self._sent, self._residual = group, size, codec, sent, residual
        self.summands = sent.new_empty((2 if size == 2 else 1, *sent.shape))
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
        yield self._group.start(self._sent.view(1, -1).expand(2, -1), self.summands.view(2, -1), _LABEL)

    def _reduce_and_gather(self) -> Iterator[PendingMean]:
        size, codec = self._size, self._codec
        received = self.summands.view(size, len(self._residual), -1)  # free until step 3
        total = torch.empty_like(received[0])
        yield self._group.start(self._sent.view(size, -1), received.view(size, -1), _LABEL)
        for chunk in chunks(self._residual, size):
            residual = self._residual[chunk].add_(_decode_sum(codec, received[:, chunk]))
            total[chunk] = codec.encode_with_feedback_(residual)
        yield self._group.start(total.view(1, -1).expand(size, -1), self.summands.view(size, -1), _LABEL)


def decode_mean(codec: Codec, summands: Tensor, size: int) -> Tensor:
    """Return the mean over ``size`` ranks, from some or all blocks of :attr:`CompressedMean.summands`."""
    return _decode_sum(codec, summands).div_(size)


def _decode_sum(codec: Codec, summands: Tensor) -> Tensor:
    decoded = codec.decode(summands.flatten(0, 1).contiguous()).view(len(summands), -1, CODEC_BLOCK)
    if len(decoded) > 2:
        return decoded.sum(0)
    return decoded[0] if len(decoded) == 1 else decoded[0].add_(decoded[1])


@dataclass
class _Round:
    """An averaging that has started, and has not been applied to the weights."""

    step: int
    """The step after which it started."""
    sent: Tensor
    """This rank's encoded change."""
    summands: Tensor
    """See :attr:`CompressedMean.summands`."""
    transfer: CompressedMean | None = None
    """None once it is complete."""


class CompressedLocalSgdStrategy(LocalSgdStrategy):
    """Local SGD with compression, error feedback and overlap.

    All ranks hold the same *anchor*. A round encodes each rank's change, its weights minus the anchor, and starts a
    :class:`CompressedMean`. The rank keeps training. After ``delay`` steps it replaces what it has sent by the mean, in
    its weights, and adds the mean to the anchor. What the encoding has missed so stays in the weights, and is part of
    the next change: that is the error feedback. Rejected: a buffer for it, which needs 6 more bytes a weight.

    The error of a shard's sum does have a buffer, the *residual*, because it grows with the number of ranks. The mean
    of the ranks' weights and residuals is exactly what averaging without compression would give for the same steps.

    A round is applied after a fixed step, not when it arrives, and a pause only completes its transfer. Results
    therefore depend neither on timing nor on checkpoints. Only a cut applies a round early.

    The arguments are those of :class:`LocalSgdStrategy`.
    """

    def __init__(
        self,
        comm: Communicator,
        model: nn.Module,
        optimizer: Optimizer,
        config: local_sgd,
        pause_schedule: PauseSchedule,
        *,
        seed: int,
    ) -> None:
        super().__init__(comm, model, optimizer, config, pause_schedule, seed=seed)
        self._codec, self._group = CODECS[config.compress], comm.open_all_to_all()
        self._needs_anchor |= comm.size > 1
        self._delay = 1 if config.delay is None and config.has_outer_step else config.delay
        self._residual: Tensor | None = None
        self._round: _Round | None = None
        device = next(model.parameters()).device
        self._nccl_stream = torch.cuda.Stream(device) if uses_nccl(comm, device) else None

    def resume(self, epoch: int, step: int) -> None:
        """Start training, or resume after a pause. Collective."""
        super().resume(epoch, step)
        if self.comm.size == 1:
            return
        if self._residual is None:
            self._residual = self._zero_residual()
        self._remove_hooks()
        trained = [each for each in self.model.parameters() if each.requires_grad]
        polling = trained[::-1][:: max(1, len(trained) // POLLS_PER_BACKWARD)]
        self._hooks = [each.register_post_accumulate_grad_hook(self._poll) for each in polling]

    @property
    def _weights(self) -> FlatWeights:
        assert self._outer is not None, "resume() comes before the first step"
        return self._outer.weights

    def _zero_residual(self) -> Tensor:
        return self._weights.zeros(blocks=self._weights.blocks // self.comm.size if self.comm.size > 2 else 0)

    def _poll(self, _parameter: Tensor | None = None) -> None:
        if self._round is not None and self._round.transfer is not None and self._round.transfer.done():
            self._round.transfer = None

    def synchronize(self, step: int) -> None:
        """Apply the last round and start the next, as far as that is due."""
        if self.comm.size == 1:
            super().synchronize(step)
            return
        if self._is_due(step):
            self._apply_round()
            self._start_round(step)
        if self._round is not None and self._delay is not None and step >= self._round.step + self._delay:
            self._apply_round()
        self._poll()

    def _start_round(self, step: int) -> None:
        assert self._outer is not None
        assert self._residual is not None
        self._weights.check_frozen()
        sent = self._zero_rows()
        for bucket in self._weights.buckets:
            change = self._weights.difference(bucket, self._outer.anchor)
            for chunk in chunks(change):
                sent[bucket.rows][chunk] = self._codec.encode(change[chunk])
        transfer = CompressedMean(self._group, self.comm.size, self._codec, sent, self._residual)
        if self._nccl_stream is not None:
            transfer.queue_all(self._nccl_stream)
        self._round = _Round(step, sent, transfer.summands, transfer)
        self.counters.count_all_reduce(sent.nbytes)

    def _zero_rows(self) -> Tensor:
        """Return bytes for all blocks, which every codec decodes to zeros."""
        shape = (self._weights.blocks, self._codec.block_bytes)
        return torch.zeros(shape, dtype=torch.uint8, device=self._weights.device)

    def _apply_round(self) -> None:
        if self._round is None:
            return
        self._complete_transfer()
        for bucket in self._weights.buckets:
            self._weights.add_(bucket, self._outer_step(self._round, bucket))
        self._round = None
        self._update_spectral_norms()

    def _outer_step(self, pending: _Round, bucket: Bucket) -> Tensor:
        """Move a bucket of the anchor, and return what this rank must add to its weights."""
        assert self._outer is not None
        move = self._weights.scratch(bucket)
        summands, sent = pending.summands[:, bucket.rows], pending.sent[bucket.rows]
        for chunk in chunks(move):
            move[chunk] = decode_mean(self._codec, summands[:, chunk], self.comm.size)
        self._outer.step(bucket, move)
        for chunk in chunks(move):
            move[chunk].sub_(self._codec.decode(sent[chunk]))
        return move

    def _complete_transfer(self) -> None:
        if self._round is not None and self._round.transfer is not None:
            with self._count_blocked_time():
                self._round.transfer.wait()
            self._round.transfer = None

    def quiesce(self) -> None:
        """Complete the transfer in flight. Collective."""
        self._complete_transfer()
        super().quiesce()

    def restructure(self, carry: CutTransform) -> None:
        """Prune the residuals, and apply the pending round: its bytes do not fit the pruned model. Collective."""
        if self._outer is None or self._residual is None:
            super().restructure(carry)
            return
        before, move = self._weights, None
        if self._round is not None:
            move = torch.zeros_like(self._outer.anchor, device="cpu")
            for bucket in before.buckets:
                move[bucket.rows] = self._outer_step(self._round, bucket)
        super().restructure(carry)
        weights = self._weights
        if move is not None:
            move = weights.carry(move, before, carry, is_change=True)
            for bucket in weights.buckets:
                weights.add_(bucket, move[bucket.rows])
        self._round = move = None
        if len(self._residual):  # the shards get other bounds
            residuals = weights.carry(self._gather_shards(self._residual), before, carry, is_change=True)
            self._residual = self._zero_residual().copy_(residuals.chunk(self.comm.size)[self.comm.rank])

    def _gather_shards(self, shard: Tensor) -> Tensor:
        """Return the shards of all ranks on the host, rounded to 8 bits. Collective."""
        codec, size = CODECS["int8"], self.comm.size
        own = torch.cat([codec.encode(shard[chunk]) for chunk in chunks(shard)])
        gathered = own.new_empty((size * len(shard), codec.block_bytes))
        with self._count_blocked_time():
            self._group.start(own.view(1, -1).expand(size, -1), gathered.view(size, -1), "gather residuals").wait()
        blocks = shard.new_empty((len(gathered), CODEC_BLOCK), device="cpu")
        for chunk in chunks(gathered):
            blocks[chunk] = codec.decode(gathered[chunk])
        return blocks

    def reset_to_model(self) -> None:
        """Drop the residual and the pending round: they belong to weights that were discarded."""
        super().reset_to_model()
        self._residual = self._round = None

    def state_dict(self) -> dict[str, Any]:
        """Return the state, including the residual and the pending round. Call :meth:`quiesce` first."""
        if self._residual is None:
            return super().state_dict()
        own: dict[str, Any] = {"codec": self._codec.name, "shard_residual": self._residual}
        if self._round is not None:
            own |= {"step": self._round.step, "summands": self._round.summands, "sent": self._round.sent}
        return {**super().state_dict(), "compressed": own}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state that :meth:`state_dict` returned."""
        super().load_state_dict(state)
        if (own := state.get("compressed")) is None:
            return
        if "residual" in own:
            own = self._migrate(own)
        self._residual = self._zero_residual().copy_(own["shard_residual"])
        if "step" in own:
            sent, summands = (own[key].to(self._weights.device, copy=True) for key in ("sent", "summands"))
            self._round = _Round(own["step"], sent, summands)

    def _migrate(self, saved: dict[str, Any]) -> dict[str, Any]:
        """Convert a state of c17e1dc, which has a residual for all blocks and the change in bfloat16.

        What this state has no place for is added to the weights.
        """
        rest, sent = saved["residual"].to("cpu", copy=True), self._zero_rows()
        residual = self._zero_residual()
        if len(residual):
            shard = rest.chunk(self.comm.size)[self.comm.rank]
            residual.copy_(shard)
            shard.zero_()
        if "step" in saved:
            for chunk in chunks(rest):
                error = saved["change"][chunk].to(rest)
                sent[chunk] = self._codec.encode_with_feedback_(error)
                rest[chunk] -= error
        for bucket in self._weights.buckets:
            self._weights.add_(bucket, rest[bucket.rows])
        return {**saved, "shard_residual": residual, "sent": sent}

    def inherit_states(self, states: Iterator[Mapping[str, Any]], ranks: int) -> None:
        """Add to the weights what the earlier ranks had not applied: their mean residual, and the pending round."""
        weights = self._flat_weights()
        for rank, state in enumerate(states):
            if rank == 0:
                self._load_outer_state(state)
            if "compressed" not in state:
                return
            _add_unapplied(weights, dict(state["compressed"]), rank, ranks)

    def close(self) -> None:
        """Shut down, and remove the hooks from the model. Collective."""
        self._complete_transfer()
        super().close()


def _add_unapplied(weights: FlatWeights, saved: dict[str, Any], rank: int, ranks: int) -> None:
    """Add one rank's share. The keys `residual` and `change` are those of c17e1dc."""
    codec = CODECS[saved["codec"]]
    if "residual" in saved:
        residual, first = saved["residual"], 0
    else:
        residual, first = saved["shard_residual"], rank * len(saved["shard_residual"])
    for bucket in weights.buckets:
        rows = bucket.rows
        rest = residual.new_zeros((rows.stop - rows.start, CODEC_BLOCK))
        start, stop = max(rows.start, first), min(rows.stop, first + len(residual))
        if start < stop:
            rest[start - rows.start : stop - rows.start] = residual[start - first : stop - first]
        if "step" in saved:
            for chunk in chunks(rest):
                rest[chunk] += decode_mean(codec, saved["summands"][:, rows][:, chunk], ranks)
                rest[chunk] -= (
                    codec.decode(saved["sent"][rows][chunk]) if "sent" in saved else saved["change"][rows][chunk]
                )
        weights.add_(bucket, rest.div_(ranks))
