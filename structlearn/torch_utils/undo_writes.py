"""Undo writes to tensors, without holding a large model twice."""

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode

MAX_COPIED_BYTES: Final = 128 << 20
"""Up to this size all tensors are copied at once. Watching each operation is slower, and keeps a model uncompiled."""


@contextmanager
def undoing_writes(tensors: Iterable[Tensor]) -> Iterator[None]:
    """Give the tensors their memory and values back on exit. Sparse, lazy, meta and wrapped ones are left out."""
    ordinary = list(filter(is_ordinary, tensors))
    # Through `.data` the version counters do not change, so a graph that has saved a tensor stays valid.
    memory = [tensor.data for tensor in ordinary]
    copier = _CopyBeforeWrite(memory)
    with ExitStack() as stack:
        for tensor, data in zip(ordinary, memory, strict=True):
            stack.callback(_restore_memory, tensor, data)
        stack.callback(copier.restore)
        if sum(data.nbytes for data in memory) <= MAX_COPIED_BYTES:
            copier.copy_all()
        else:
            stack.enter_context(copier)
        yield


def is_ordinary(tensor: Tensor) -> bool:
    """Return whether a tensor is dense and can be written to: it has memory for each of its entries."""
    if type(tensor) not in {Tensor, nn.Parameter} or tensor.layout != torch.strided or tensor.is_nested:
        return False
    return not (tensor.is_meta or tensor.is_inference() or is_expanded(tensor))


def is_expanded(tensor: Tensor) -> bool:
    """Return whether several entries of a dense tensor share memory, so that it cannot be written to."""
    return tensor.layout == torch.strided and any(
        not stride and size > 1 for size, stride in zip(tensor.shape, tensor.stride(), strict=True)
    )


def _restore_memory(tensor: Tensor, data: Tensor) -> None:
    if tensor.data_ptr() != data.data_ptr():  # a momentum encoder may assign to `.data`
        tensor.data = data


class _CopyBeforeWrite(TorchDispatchMode):
    """Copies each of some tensors right before the first operation that writes to its storage."""

    supports_higher_order_operators = True

    def __init__(self, tensors: Iterable[Tensor]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._by_storage: dict[int, list[Tensor]] = {}
        self._copies: list[tuple[Tensor, Tensor]] = []
        for tensor in tensors:
            self._by_storage.setdefault(tensor.untyped_storage().data_ptr(), []).append(tensor)

    def copy_all(self) -> None:
        for address in list(self._by_storage):
            self._copy(address)

    def restore(self) -> None:
        for tensor, values in self._copies:
            tensor.copy_(values)

    def _copy(self, address: int) -> None:
        self._copies += [(tensor, tensor.clone()) for tensor in self._by_storage.pop(address, ())]

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        for position, argument in enumerate(getattr(getattr(func, "_schema", None), "arguments", ())):
            if argument.alias_info is not None and argument.alias_info.is_write:
                given = args[position] if position < len(args) else kwargs.get(argument.name)
                for tensor in given if isinstance(given, list | tuple) else [given]:
                    if isinstance(tensor, Tensor) and is_ordinary(tensor):
                        self._copy(tensor.untyped_storage().data_ptr())
        return func(*args, **kwargs)
