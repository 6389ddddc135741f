"""The arithmetic of ``rounds.py`` in one loop over the weights, on a CPU with a C compiler (``rounds.c``).

Rejected: torch.compile, whose round of local SGD took longer than torch's own operators.
"""

import ctypes
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor

from structlearn.arguments.method_defaults import CODEC_BLOCK
from structlearn.hpc.code_copy.overlay.files import unobserved
from structlearn.hpc.exchange.compressed.codecs import Codec, int4_scales, sign_scales
from structlearn.hpc.exchange.compressed.rounds import AsyncMeanPass, GossipPass, LocalSgdPass, Rounds
from structlearn.hpc.exchange.messages.flat_weights import FlatWeights
from structlearn.hpc.exchange.messages.weight_parts import Part
from structlearn.torch_utils.c_kernels import call_in_threads, compile_library

SOURCE: Final = Path(__file__).with_name("rounds.c")
FLAGS: Final = ("-ffp-contract=off", f"-DBLOCK={CODEC_BLOCK}")
"""A fused multiply-add would round differently from torch's operators."""
BLOCKS_PER_THREAD: Final = 1024
"""Number of blocks for which another thread pays off."""
_KINDS: Final = ("bf16", "int8", "int4", "sign")
"""The codecs, in the order of the C file's enum."""


def load_kernels() -> ctypes.CDLL | None:
    """Return the compiled loops; None without a compiler."""
    with unobserved:  # the compiler is none of the user's programs
        return compile_library(SOURCE, *FLAGS)


def build_rounds(codec: Codec, weights: FlatWeights) -> Rounds:
    """Return the fastest arithmetic for these weights."""
    is_supported = weights.device.type == "cpu" and weights.dtype == torch.float32
    kernels = load_kernels() if is_supported else None
    return Rounds(codec, weights.blocks) if kernels is None else FusedRounds(codec, kernels)


class _CodecStruct(ctypes.Structure):
    _fields_ = (
        ("kind", ctypes.c_size_t),
        ("row_bytes", ctypes.c_size_t),
        ("scales", ctypes.c_void_p),
        ("limits", ctypes.c_void_p),
    )


class FusedRounds(Rounds):
    """The same bits as :class:`Rounds`, for float32 blocks on a CPU, with any number of threads.

    Args:
        codec: the compression.
        kernels: the result of :func:`load_kernels`.
    """

    def __init__(self, codec: Codec, kernels: ctypes.CDLL) -> None:
        super().__init__(codec)
        self._kernels = kernels
        self._table = (int4_scales if codec.name == "int4" else sign_scales)(torch.device("cpu"))
        self._struct = _CodecStruct(
            _KINDS.index(codec.name), codec.block_bytes, self._table.scales.data_ptr(), self._table.limits.data_ptr()
        )

    def encode_with_feedback_(self, blocks: Tensor, into: Tensor) -> Tensor:
        """Encode blocks, and leave in them what the bytes miss. Return `into`."""
        self._call(self._kernels.encode_with_feedback, blocks, self._encoded(into, slice(0, len(blocks))))
        return into

    def add_sum_(self, blocks: Tensor, summands: Tensor, divisor: int = 1) -> None:
        """Add to blocks the sum of encoded summands, (summands, blocks, bytes), over a divisor."""
        messages = self._messages(summands.unbind(), slice(0, len(blocks)))
        self._call(self._kernels.add_sum, blocks, messages, len(summands), divisor)

    def local_sgd(self, part: Part, work: LocalSgdPass) -> None:
        """Apply a pass of local SGD. One with an outer step is left to torch, because such rounds are rare."""
        if work.outer_step is not None:
            super().local_sgd(part, work)
            return
        summands = () if work.summands is None else work.summands.unbind()
        self._call(
            self._kernels.local_sgd,
            part.blocks,
            _gap_starts(part),
            _pointer(work.anchor, part.rows, torch.float32),
            _pointer(work.residual, part.rows, torch.float32),
            _pointer(work.change, part.rows, torch.bfloat16),
            self._messages(summands, part.rows),
            len(summands),
            work.ranks,
            work.error_in_weights,
            work.take_change,
        )

    def gossip(self, part: Part, work: GossipPass) -> None:
        """Apply a pass of gossip."""

        def swap_struct(anchor: Tensor, sent: Tensor, received: Tensor | None) -> list[ctypes.c_void_p]:
            rows = part.rows
            return [_pointer(anchor, rows, torch.bfloat16), self._encoded(sent, rows), self._encoded(received, rows)]

        swaps = [field for swap in work.swaps for field in swap_struct(swap.anchor, swap.sent, swap.received)]
        outgoing = work.outgoing
        self._call(
            self._kernels.gossip,
            part.blocks,
            _gap_starts(part),
            _pointer(work.reference, part.rows, torch.bfloat16),
            _pointer(work.before_step, part.rows, torch.bfloat16),
            _array(swaps),
            len(work.swaps),
            None if outgoing is None else _array(swap_struct(outgoing.anchor, outgoing.rows, outgoing.replies_to)),
            ctypes.c_float(work.mixing),
            ctypes.c_float(work.lookahead),
        )

    def async_mean(self, part: Part, work: AsyncMeanPass) -> None:
        """Apply a pass of the asynchronous mean."""
        self._call(
            self._kernels.async_mean,
            part.blocks,
            _pointer(work.anchor, part.rows, torch.float32),
            _pointer(work.older_sum, part.rows, torch.float32),
            self._messages(work.means, part.rows),
            len(work.means),
            self._encoded(work.offer, part.rows),
            work.has_offer_returned,
            self._encoded(work.new_offer, part.rows),
            _pointer(work.offset, part.rows, torch.bfloat16),
            ctypes.c_float(work.factors.mean),
            ctypes.c_float(work.factors.offer),
            ctypes.c_float(work.factors.pending),
        )

    def _call(self, function: Any, blocks: Tensor, *arguments: Any) -> None:
        count = len(blocks)
        arguments = ctypes.byref(self._struct), _pointer(blocks, slice(0, count), torch.float32), *arguments
        call_in_threads(function, arguments, count, max_threads=1 + count // BLOCKS_PER_THREAD)
        torch.autograd.graph.increment_version(blocks)  # as an operator would: they may be a parameter's memory

    def _encoded(self, message: Tensor | None, rows: slice) -> ctypes.c_void_p:
        return _pointer(message, rows, torch.uint8, self.codec.block_bytes)

    def _messages(self, messages: Sequence[Tensor], rows: slice) -> ctypes.Array[ctypes.c_void_p]:
        return _array([self._encoded(message, rows) for message in messages])


def _pointer(tensor: Tensor | None, rows: slice, dtype: torch.dtype, width: int = CODEC_BLOCK) -> ctypes.c_void_p:
    """Return the address of some rows of a tensor, or null. C checks nothing, and a checkpoint may hold any shape."""
    if tensor is None:
        return ctypes.c_void_p()
    has_rows = tensor.shape[1:] == (width,) and tensor.shape[0] >= rows.stop
    if not (has_rows and tensor.dtype == dtype and tensor.is_cpu and tensor.is_contiguous()):
        raise ValueError(
            f"got {tensor.dtype} of the shape {tuple(tensor.shape)} on {tensor.device}, but a round needs at least "
            f"{rows.stop} contiguous rows of {width} {dtype} on the CPU"
        )
    return ctypes.c_void_p(tensor.data_ptr() + rows.start * width * dtype.itemsize)


def _array(pointers: Sequence[ctypes.c_void_p]) -> ctypes.Array[ctypes.c_void_p]:
    return (ctypes.c_void_p * len(pointers))(*pointers)


def _gap_starts(part: Part) -> ctypes.Array[ctypes.c_size_t]:
    """Return where each gap starts, followed by the end of the part."""
    starts = [*(gap.start for gap in part.gaps), part.blocks.numel()]
    return (ctypes.c_size_t * len(starts))(*starts)
