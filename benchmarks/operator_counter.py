"""Counts the kernel launches and the memory traffic of torch's operators on a CUDA device.

Operators, shapes and dtypes are observed. Launches and bytes follow from them by the rules in this file, which no GPU
has checked: a view is free, and most other operators are one launch that reads its arguments and writes its result.
"""

import math
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

FREE = {
    "empty", "empty_like", "empty_strided", "new_empty", "new_empty_strided", "_unsafe_view", "record_stream", "set_",
}  # fmt: skip
LAUNCHES = {
    "native_batch_norm": 3,
    "native_batch_norm_backward": 2,
    "convolution_backward": 3,
    "native_layer_norm_backward": 2,
    "_scaled_dot_product_flash_attention_backward": 3,
    "linalg_cholesky_ex": 20,
    "linalg_solve_triangular": 10,
}
COMPILED_LAUNCHES = 3
"""Assumed for a function under torch.compile: the two stages of a reduction, and one more kernel."""
OVERWRITING = {
    "copy_", "zero_", "fill_", "_foreach_copy_", "_foreach_zero_", "zeros_like", "ones_like", "full_like", "new_full",
}  # fmt: skip
"""Operators that do not read their first argument."""
READ_TWICE = {"native_batch_norm": 1, "native_batch_norm_backward": 2, "convolution_backward": 1}
"""So many of an operator's first arguments are read a second time."""
FUSED_OPTIMIZERS = ("_fused_adam", "_fused_sgd")
COMPUTED_NUMEL = 2**15
"""Operators on tensors up to this size are always computed, so that indices and flags have their values."""


@dataclass
class Counts:
    """Launches and bytes, by the line of structlearn that caused them."""

    launches: Counter[str] = field(default_factory=Counter)
    bytes: Counter[str] = field(default_factory=Counter)


class OperatorCounter(TorchDispatchMode):
    """A dispatch mode that counts operators inside :meth:`counting`.

    Args:
        skip_large: do not compute operators on large tensors. They return untouched memory, which on the simulated
            device takes no RAM, so a model of any size fits.
    """

    def __init__(self, *, skip_large: bool = False) -> None:
        super().__init__()
        self._skip_large = skip_large
        self._counts: Counts | None = None
        self._weight = 1.0
        self._meta_results: dict[Any, Any] = {}

    @contextmanager
    def counting(self, counts: Counts | None, weight: float = 1.0) -> Iterator[None]:
        """Add each operator to `counts`, `weight` times. None pauses the counting."""
        before = self._counts, self._weight
        self._counts, self._weight = counts, weight
        try:
            yield
        finally:
            self._counts, self._weight = before

    def as_compiled(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return a function that counts as perfectly fused."""

        def call(*args: Any) -> Any:
            self._add(COMPILED_LAUNCHES, _nbytes(args))
            with self.counting(None):
                return function(*args)

        return call

    def __torch_dispatch__(self, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs, name = kwargs or {}, func.overloadpacket.__name__
        if func.is_view or name in FREE or func.namespace != "aten" or torch.Tag.inplace_view in func.tags:
            return func(*args, **kwargs)
        inputs = _tensors([args, list(kwargs.values())])
        if self._skip_large and _is_large(name, args, inputs):
            result = self._uncomputed_result(func, args, kwargs, inputs)
        else:
            result = func(*args, **kwargs)
        if self._counts is not None and any(tensor.is_cuda for tensor in inputs + _tensors(result)):
            self._add(_launches(name, args), _bytes_moved(name, args, result))
        return result

    def _add(self, launches: int, nbytes: int) -> None:
        if self._counts is not None:
            line = _calling_line()
            self._counts.launches[line] += self._weight * launches
            self._counts.bytes[line] += self._weight * nbytes

    def _uncomputed_result(self, func: Any, args: Any, kwargs: dict[str, Any], inputs: list[Tensor]) -> Any:
        schema = func._schema  # noqa: SLF001
        if schema.is_mutable:
            return kwargs.get("out", args[0]) if schema.returns else None
        key = func, _map(lambda tensor: (tensor.shape, tensor.stride(), tensor.dtype), [args, list(kwargs.items())])
        if key not in self._meta_results:
            self._meta_results[key] = _meta_result(func, args, kwargs)
        device = kwargs.get("device") or max(inputs, key=torch.numel).device
        result = _map(lambda tensor: _empty_on(device, tensor), self._meta_results[key])
        for tensor in _tensors(result):
            if tensor.numel() <= COMPUTED_NUMEL:
                tensor.fill_(0.01 if tensor.is_floating_point() else 0)
        return list(result) if "foreach" in str(func) else result


def _launches(name: str, args: Any) -> int:
    if not name.startswith(("_foreach", *FUSED_OPTIMIZERS)):
        return LAUNCHES.get(name, 1)
    lists = [arg for arg in args if isinstance(arg, list | tuple) and _tensors(arg)][:4]
    if any(len(set(map(_layout, operands))) > 1 for operands in zip(*lists, strict=True)):
        return len(lists[0])  # torch falls back to a loop
    # A launch of torch's multi_tensor_apply takes 320 chunks, of fewer tensors the more lists there are.
    chunks = sum(math.ceil(tensor.numel() / 2**16) for tensor in lists[0])
    max_tensors = (110, 64, 48, 36)[len(lists) - 1]
    return math.ceil(max(chunks / 320, len(lists[0]) / max_tensors))


def _bytes_moved(name: str, args: Any, result: Any) -> int:
    if name in {"embedding", "gather", "index"}:
        return 2 * _nbytes(result)
    if name in {"nll_loss_forward", "nll_loss_backward"}:
        return _nbytes(result)
    if name == "scatter_add_":
        return 3 * _nbytes(args[3])
    if name in {"copy_", "_to_copy"} and not all(tensor.is_cuda for tensor in _tensors([args, result])):
        return 0  # a transfer to or from the host
    is_square = name in {"mul", "bmm"} and args[0] is args[1]
    read = _nbytes(args[1:] if name in OVERWRITING or is_square else args) + _nbytes(args[: READ_TWICE.get(name, 0)])
    written = _nbytes(args[0] if result is None else result)
    if name.startswith(FUSED_OPTIMIZERS):
        written += _nbytes(args[2:4])  # the moments
    return read + written


def _is_large(name: str, args: Any, inputs: list[Tensor]) -> bool:
    if any(tensor.is_meta for tensor in inputs):
        return False
    if name in {"zeros", "ones"}:
        return math.prod(args[0]) > COMPUTED_NUMEL
    return name in {"repeat", "embedding", "index_select"} or any(tensor.numel() > COMPUTED_NUMEL for tensor in inputs)


def _meta_result(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    options = {key: "meta" if key == "device" else value for key, value in kwargs.items() if key != "pin_memory"}
    result = func(*_map(lambda tensor: _empty_on("meta", tensor), args), **options)
    if "convolution" in str(func) and not all(tensor.is_contiguous() for tensor in _tensors(args)):
        return _map(_channels_last, result)  # as cuDNN does
    return result


def _calling_line() -> str:
    for frame, line in traceback.walk_stack(None):
        module = frame.f_globals.get("__name__", "")
        if module.startswith("structlearn."):
            return f"{module}:{line}"
    return "torch"


def _map(function: Callable[[Tensor], Any], value: Any) -> Any:
    """Apply a function to the tensors in nested lists, which become tuples so that they can be hashed."""
    if isinstance(value, list | tuple):
        return tuple(_map(function, item) for item in value)
    return function(value) if isinstance(value, Tensor) else value


def _tensors(value: Any) -> list[Tensor]:
    found: list[Tensor] = []
    _map(found.append, value)
    return found


def _nbytes(value: Any) -> int:
    """Return the bytes of all tensors in nested lists. An expanded axis counts once."""
    total = 0
    for tensor in _tensors(value):
        sizes = [size for size, stride in zip(tensor.shape, tensor.stride(), strict=True) if stride]
        total += tensor.element_size() * math.prod(sizes)
    return total


def _layout(tensor: Tensor) -> tuple[torch.Size, tuple[int, ...]]:
    return tensor.shape, tuple(stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True) if size > 1)


def _empty_on(device: torch.device | str, like: Tensor) -> Tensor:
    return torch.empty_strided(like.shape, like.stride(), dtype=like.dtype, device=device)


def _channels_last(tensor: Tensor) -> Tensor:
    return tensor.contiguous(memory_format=torch.channels_last) if tensor.dim() == 4 else tensor
