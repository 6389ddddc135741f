"""The arithmetic of a round of each compressed exchange, for CPUs and GPUs alike.

A *pass* is all that an exchange does to the weights after a step. Its tensors have a row for each block of the model,
and it is applied part by part. The operators are chosen for the bytes that they move on a GPU, which converts between
dtypes within a kernel; `benchmarks/training/step_counts.py` counts them.

On a CPU, no operator here both rounds a product and adds it: some processors would fuse the two, and their anchors
would differ.

Rejected: ``compute.compile`` for these rounds. On a CPU, torch's code for bytes and bits was slower than its operators.
Compiling only the sums between them saved about a sixth of a round's arithmetic, which is little of a step, and it
changed the last bits of gossip. This has not been tried on a GPU.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import reduce

import torch
from torch import Tensor

from structlearn.arguments.method_defaults import CODEC_BLOCK
from structlearn.hpc.exchange.compressed.codecs import Codec, Decoded
from structlearn.hpc.exchange.messages.flat_weights import chunks
from structlearn.hpc.exchange.messages.weight_parts import Part


@dataclass(frozen=True)
class LocalSgdPass:
    """Replaces a rank's last change by the mean of all ranks' changes, and takes its next change.

    Attributes:
        anchor: the weights that the ranks share.
        residual: what this rank has not sent yet.
        change: its last change, in bfloat16.
        summands: the encoded sum of the changes, (1 or 2, blocks, bytes); None: there is no mean to apply.
        ranks: their number.
        error_in_weights: whether the residual moves into the weights with the mean.
        take_change: whether the weights minus the anchor become the `change`, and are added to the residual.
        outer_step: moves rows of the anchor, given their mean change, and returns that move; None: it is the mean.
    """

    anchor: Tensor
    residual: Tensor
    change: Tensor
    summands: Tensor | None
    ranks: int
    error_in_weights: bool
    take_change: bool
    outer_step: Callable[[slice, Tensor], Tensor] | None = None


@dataclass(frozen=True)
class Swap:
    """The two encoded messages between neighbors, and their anchor in bfloat16."""

    anchor: Tensor
    sent: Tensor
    received: Tensor


@dataclass(frozen=True)
class Outgoing:
    """A message to encode into `rows`. If it replies to an offer, that swap is completed too."""

    anchor: Tensor
    rows: Tensor
    replies_to: Tensor | None


@dataclass(frozen=True)
class GossipPass:
    """Completes swaps, then encodes a message, and notes the weights from which the next step starts.

    A step is too small a part of a weight to survive rounding to bfloat16. So the weights are noted as their difference
    from an anchor, which is the size of a few steps.

    Attributes:
        reference: that anchor. It may also be the anchor of a swap or of the message.
        before_step: the weights minus the reference after the last pass, in bfloat16. Its padding means nothing.
        swaps: the swaps whose replies have arrived.
        outgoing: the message, if one is sent. It may overwrite one of the swaps' messages.
        mixing: the fraction of the messages' difference by which a swap moves the weights.
        lookahead: the steps by which the message extrapolates the last one. It must be exact in bfloat16.
    """

    reference: Tensor
    before_step: Tensor
    swaps: Sequence[Swap]
    outgoing: Outgoing | None
    mixing: float
    lookahead: float


@dataclass(frozen=True)
class OffsetFactors:
    """The offset of `async_mean`: multiples of the last mean and the last offer, or else one of the pending steps."""

    mean: float = 0.0
    offer: float = 0.0
    pending: float = 0.0


@dataclass(frozen=True)
class AsyncMeanPass:
    """Adds the means to the anchor, encodes the pending steps, and renews the offset.

    Attributes:
        anchor: the sum of the earlier means.
        older_sum: the sum of the new means that are not in `means`, on the host.
        means: the encoded new means, on the host, the newest last.
        offer: this rank's last offer, encoded.
        has_offer_returned: whether the new means contain it.
        new_offer: receives the encoded pending steps, if they are offered.
        offset: the offset in bfloat16; None: it is zero, and stays so.
        factors: the new offset.
    """

    anchor: Tensor
    older_sum: Tensor | None
    means: Sequence[Tensor]
    offer: Tensor | None
    has_offer_returned: bool
    new_offer: Tensor | None
    offset: Tensor | None
    factors: OffsetFactors


def decode_sum(codec: Codec, summands: Tensor) -> Decoded:
    """Return the sum of encoded summands, (summands, blocks, bytes)."""
    if len(summands) == 1:
        return codec.unpack(summands[0])
    if len(summands) == 2:
        return Decoded(codec.unpack(summands[1]).add_to_(codec.decode(summands[0])))
    decoded = codec.decode(summands.flatten(0, 1)).view(len(summands), -1, CODEC_BLOCK)
    return Decoded(reduce(Tensor.add_, decoded) if decoded.is_cpu else decoded.sum(0))  # on a CPU, in a fixed order


class Rounds:
    """The arithmetic for any device and dtype, in chunks whose temporary tensors are small.

    Args:
        codec: the compression.
        model_blocks: see :func:`chunks`.
    """

    def __init__(self, codec: Codec, model_blocks: int | None = None) -> None:
        self.codec, self._model_blocks = codec, model_blocks

    def encode_with_feedback_(self, blocks: Tensor, into: Tensor) -> Tensor:
        """Encode blocks, and leave in them what the bytes miss. Return `into`."""
        for rows in chunks(blocks, model_blocks=self._model_blocks):
            self.codec.encode_with_feedback_(blocks[rows], into[rows])
        return into

    def add_sum_(self, blocks: Tensor, summands: Tensor, divisor: int = 1) -> None:
        """Add to blocks the sum of encoded summands, (summands, blocks, bytes), over a divisor."""
        for rows in chunks(blocks, len(summands), model_blocks=self._model_blocks):
            total = decode_sum(self.codec, summands[:, rows])
            if divisor != 1:
                total = total.divided(divisor, blocks.dtype)
            total.add_to_(blocks[rows])

    def local_sgd(self, part: Part, work: LocalSgdPass) -> None:
        """Apply a pass of local SGD to a part of the weights."""
        for chunk in self._chunks(part):
            if work.summands is not None:
                self._apply_mean(chunk, work, work.summands)
            if work.take_change:
                change = _subtract(chunk.blocks, work.anchor[chunk.rows], out=work.change[chunk.rows])
                work.residual[chunk.rows].add_(chunk.zero_padding_(change))

    def _apply_mean(self, chunk: Part, work: LocalSgdPass, summands: Tensor) -> None:
        rows = chunk.rows
        mean = decode_sum(self.codec, summands[:, rows]).divided(work.ranks, chunk.blocks.dtype)
        if work.outer_step is None:
            mean.add_to_(work.anchor[rows])
        else:
            mean = Decoded(work.outer_step(rows, mean.dense()))
        excess = mean.subtract_from(work.change[rows])
        if work.error_in_weights:
            excess.sub_(work.residual[rows])
            work.residual[rows].zero_()
        chunk.blocks.sub_(excess)

    def gossip(self, part: Part, work: GossipPass) -> None:
        """Apply a pass of gossip to a part of the weights."""
        for chunk in self._chunks(part):
            self._gossip_chunk(chunk, work)

    def _gossip_chunk(self, chunk: Part, work: GossipPass) -> None:
        rows, weights, outgoing = chunk.rows, chunk.blocks, work.outgoing
        reference, noted = work.reference[rows], work.before_step[rows]
        if outgoing is not None:  # until the end of the pass, `noted` is the last step
            torch.sub(_subtract(weights, reference), noted, out=noted)
        for swap in work.swaps:
            self._swap(chunk, swap, work.mixing)
        if outgoing is not None:
            distance = _subtract(weights, outgoing.anchor[rows])
            message = torch.add(distance, noted, alpha=work.lookahead, out=noted)
            self.codec.encode_into(chunk.zero_padding_(message), outgoing.rows[rows])
            if outgoing.replies_to is not None:
                self._swap(chunk, Swap(outgoing.anchor, outgoing.rows, outgoing.replies_to), work.mixing)
            elif outgoing.anchor is work.reference:
                noted.copy_(distance)
                return
        _subtract(weights, reference, out=noted)

    def _swap(self, chunk: Part, swap: Swap, mixing: float) -> None:
        own, other = self.codec.unpack(swap.sent[chunk.rows]), self.codec.unpack(swap.received[chunk.rows])
        other.add_to_(chunk.blocks, mixing)
        own.add_to_(chunk.blocks, -mixing)
        swap.anchor[chunk.rows].add_(other.add_to_(own.dense()), alpha=0.5)

    def async_mean(self, part: Part, work: AsyncMeanPass) -> None:
        """Apply a pass of the asynchronous mean to a part of the weights."""
        for chunk in self._chunks(part):
            self._async_mean_chunk(chunk, work)

    def _async_mean_chunk(self, chunk: Part, work: AsyncMeanPass) -> None:
        rows, anchor, mean = chunk.rows, work.anchor[chunk.rows], None
        pending = chunk.blocks.sub_(anchor)
        if work.older_sum is not None:
            anchor.add_(work.older_sum[rows].to(anchor.device, non_blocking=True))
        for encoded in work.means:
            mean = self.codec.unpack(encoded[rows].to(anchor.device, non_blocking=True))
            mean.add_to_(anchor)
        own = None if work.offer is None else self.codec.unpack(work.offer[rows])
        if own is not None and work.has_offer_returned:
            own.add_to_(pending, -1)
        if work.offset is not None:
            pending.sub_(work.offset[rows])
        if work.new_offer is not None:
            self.codec.encode_into(pending, work.new_offer[rows])
        if work.offset is not None:
            pending.add_(_renew_offset(work.offset[rows], work.factors, mean, own, pending))
        pending.add_(anchor)

    def _chunks(self, part: Part) -> Iterator[Part]:
        return map(part.chunk, chunks(part.blocks, model_blocks=self._model_blocks))


def _subtract(weights: Tensor, anchor: Tensor, out: Tensor | None = None) -> Tensor:
    """Return the weights minus an anchor, in bfloat16."""
    if out is None:
        out = torch.empty_like(weights, dtype=torch.bfloat16)
    return torch.sub(weights, anchor, out=out)


def _renew_offset(
    offset: Tensor, factors: OffsetFactors, mean: Decoded | None, offer: Decoded | None, pending: Tensor
) -> Tensor:
    if factors.pending:
        return torch.mul(pending, factors.pending, out=offset)
    if mean is None or offer is None:
        return offset.zero_()
    return offer.add_to_(mean.multiply(factors.mean, out=offset), factors.offer)
