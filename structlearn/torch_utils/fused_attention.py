"""Attention for trial passes, without memory for all pairs of positions."""

import math
from typing import Any, Final

from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode, redispatch_function

_HEAD_MULTIPLE: Final = 8
"""CUDA's memory-efficient kernel takes heads whose size is a multiple of this."""


class FusedAttention(TorchFunctionMode):
    """Gives ``scaled_dot_product_attention`` arguments that a fused kernel takes, with the same result.

    A training in 16 bits gets CUDA's flash kernel, which takes grouped queries and heads of any size. A trial pass in
    float32 would get matrix products instead, and need far more memory than a step.
    """

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is functional.scaled_dot_product_attention:
            return self.attend(*args, **(kwargs or {}))
        if func is functional.multi_head_attention_forward:
            with self:  # a mode does not see the calls within a function that it has been given
                return redispatch_function(func, types, args, kwargs)
        return func(*args, **(kwargs or {}))

    def attend(self, query: Tensor, key: Tensor, value: Tensor, *args: Any, **options: Any) -> Tensor:
        """Return the result of ``scaled_dot_product_attention``."""
        if query.is_nested:
            return functional.scaled_dot_product_attention(query, key, value, *args, **options)
        if options.pop("enable_gqa", False):
            key, value = (each.repeat_interleave(query.shape[-3] // each.shape[-3], -3) for each in (key, value))
        query_size, value_size = query.shape[-1], value.shape[-1]
        size = _HEAD_MULTIPLE * math.ceil(max(query_size, value_size) / _HEAD_MULTIPLE)
        if query_size == value_size == size:
            return functional.scaled_dot_product_attention(query, key, value, *args, **options)
        if options.get("scale") is None:
            options["scale"] = query_size**-0.5
        query, key, value = (functional.pad(each, (0, size - each.shape[-1])) for each in (query, key, value))
        padded = functional.scaled_dot_product_attention(query, key, value, *args, **options)
        return padded[..., :value_size].clone()
