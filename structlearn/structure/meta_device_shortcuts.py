"""Fast output shapes for common operators on the meta device, where torch's own kernels dominate the tracing time."""

from typing import Any, Final

import torch
from torch import Tensor

_POINTWISE_OPS: Final = frozenset(
    f"aten.{name}" for name in ("relu", "hardtanh", "sigmoid", "tanh", "silu", "gelu", "elu", "neg")
)
_BATCH_NORM_OPS: Final = frozenset({"aten.native_batch_norm", "aten.cudnn_batch_norm"})


class OperatorRunner:
    """Runs the operators of one forward pass. On the meta device, identical convolutions are evaluated only once."""

    def __init__(self) -> None:
        self._convolved: dict[tuple[Any, ...], Tensor] = {}

    def of(self, func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Return the result of an operator."""
        name = str(func.overloadpacket)
        if name == "aten.convolution" and args[0].is_meta and not kwargs:
            key = tuple(map(_hashable_metadata, args))
            if key not in self._convolved:
                self._convolved[key] = func(*args)
            like = self._convolved[key]
            return torch.empty_strided(like.shape, like.stride(), dtype=like.dtype, device=like.device)
        result = _shortcut_result(name, args, kwargs)
        return func(*args, **kwargs) if result is None else result


def _shortcut_result(name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Return the result of an activation, a BatchNorm or a residual sum on the meta device, otherwise None."""
    same = name in _POINTWISE_OPS or (name == "aten.add" and not kwargs and len(args) == 2 and _same_metadata(*args))
    if not (same or name in _BATCH_NORM_OPS) or not args[0].is_meta:
        return None
    x = args[0]
    result = _new_empty(x.shape, x) if x.is_contiguous() else torch.empty_like(x)
    return result if same else (result, _new_empty((0,), x), _new_empty((0,), x))


def _same_metadata(one: Any, other: Any) -> bool:
    """Return whether two values are tensors with the same shape, strides, dtype and device."""
    return isinstance(one, Tensor) and _hashable_metadata(one) == _hashable_metadata(other)


def _hashable_metadata(value: Any) -> Any:
    """Return an argument in hashable form. A tensor is reduced to its metadata."""
    if isinstance(value, Tensor):
        return value.shape, value.stride(), value.dtype, value.device
    return tuple(value) if isinstance(value, list) else value


def _new_empty(shape: tuple[int, ...], like: Tensor) -> Tensor:
    """Return an empty tensor without `empty_like` or `new_empty`, which are slow Python code on the meta device."""
    return torch.empty(shape, dtype=like.dtype, device=like.device)
