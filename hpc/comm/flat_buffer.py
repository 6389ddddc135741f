"""Packing of many tensors into one flat buffer: one message instead of hundreds."""

from collections.abc import Sequence

import torch

from structlearn.torch_utils.shards import local_shard


class FlatBuffer:
    """A flat buffer for a list of tensors, in memory that MPI can read.

    The tensors are packed on their own device. From a CUDA device they are then copied to pinned memory in one
    transfer, unless MPI reads device memory.

    Args:
        like: tensors with the shapes of those to be packed, all on one device.
        direct: whether MPI reads the memory of their device; None: only if that is the CPU.
        dtype: the buffer's dtype; None: see :func:`transfer_dtype`.
        stream_ordered: whether the collective follows the current stream, as NCCL's do.
    """

    def __init__(
        self,
        like: Sequence[torch.Tensor],
        *,
        direct: bool | None = None,
        dtype: torch.dtype | None = None,
        stream_ordered: bool = False,
    ) -> None:
        self._stream_ordered = stream_ordered
        device = like[0].device if like else torch.device("cpu")
        total = sum(tensor.numel() for tensor in like)
        self._staging = torch.empty(total, dtype=dtype or transfer_dtype(like), device=device)
        self.flat = self._staging
        """The buffer that MPI reads and writes."""
        if not (device.type == "cpu" if direct is None else direct):
            self.flat = torch.empty(total, dtype=self._staging.dtype, device="cpu", pin_memory=device.type == "cuda")
        parts = split_like(self._staging, like)
        self._views = [part.view(tensor.shape) for part, tensor in zip(parts, like, strict=True)]

    def pack(self, tensors: Sequence[torch.Tensor]) -> torch.Tensor:
        """Copy the tensors into the buffer, and return it ready to be sent."""
        copy_all(self._views, tensors)
        if self._staging is not self.flat:
            self.flat.copy_(self._staging)  # waits for the device: the host reads it next
        elif self.flat.is_cuda and not self._stream_ordered:
            torch.cuda.current_stream(self.flat.device).synchronize()  # MPI reads it next, and is unaware of streams
        return self.flat

    def unpack(self, tensors: Sequence[torch.Tensor]) -> None:
        """Copy the buffer back out into the tensors."""
        if self._staging is not self.flat:
            self._staging.copy_(self.flat, non_blocking=True)
        copy_all(tensors, self._views)


def transfer_dtype(values: Sequence[torch.Tensor]) -> torch.dtype:
    """Return the dtype in which values are sent: float64 if most elements are float64, else float32."""
    num_float64 = sum(value.numel() for value in values if value.dtype == torch.float64)
    return torch.float64 if 2 * num_float64 > sum(value.numel() for value in values) else torch.float32


def copy_all(into: Sequence[torch.Tensor], source: Sequence[torch.Tensor]) -> None:
    """Copy each tensor of ``source`` into the corresponding tensor of ``into``."""
    if not into and not source:  # torch rejects empty lists
        return
    if into[0].is_cpu:
        torch.foreach.copy_(list(into), list(source))
        return
    # On CUDA, some versions of torch write all tensors of a list in the dtype of the first. And one pair with different
    # layouts, such as a kernel in channels_last, makes torch copy all pairs of its list one by one.
    groups: dict[tuple[torch.dtype, bool], list[tuple[torch.Tensor, torch.Tensor]]] = {}
    for target, value in zip(into, source, strict=True):
        groups.setdefault((target.dtype, target.is_contiguous() and value.is_contiguous()), []).append((target, value))
    for pairs in groups.values():
        targets, values = zip(*pairs, strict=True)
        torch.foreach.copy_(targets, values)


def split_like(flat: torch.Tensor, like: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Split a flat tensor into flat views with the sizes of other tensors."""
    return list(flat.split([tensor.numel() for tensor in like]))


def storage_address(tensor: torch.Tensor) -> int:
    """Return the address of a tensor's storage, which all its views share."""
    return local_shard(tensor).untyped_storage().data_ptr()
