"""Trial batches that hold copies of the first sample of an example."""

from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from structlearn.torch_utils.example_inputs import argument_tensors, map_arguments


def repeat_first_sample(arguments: tuple[Any, ...], samples: int, copies: int) -> tuple[Any, ...]:
    """Return a model's arguments with copies of their first sample. Tensors that all samples share stay whole.

    Raises:
        ValueError: integers that would stay whole may be positions in the batch, such as the edges of a graph.
    """

    def repeat(tensor: Tensor) -> Tensor:
        if _has_samples(tensor, samples):
            return torch.cat([tensor[: len(tensor) // samples]] * copies)
        if not _is_broadcast(tensor) and tensor.dtype in {torch.int32, torch.int64}:
            raise ValueError(f"integers of the shape {tuple(tensor.shape)} do not divide into {samples} samples")
        return tensor

    return map_arguments(repeat, arguments)


def has_only_samples(arguments: tuple[Any, ...], samples: int) -> bool:
    """Return whether :func:`repeat_first_sample` leaves no tensor of several rows whole."""
    return all(_has_samples(tensor, samples) or _is_broadcast(tensor) for tensor in argument_tensors(arguments))


def _is_broadcast(tensor: Tensor) -> bool:
    return not tensor.dim() or len(tensor) <= 1


def _has_samples(tensor: Tensor, samples: int) -> bool:
    """Return whether each sample has rows in a tensor: one, or several, as a query has passages."""
    if _is_broadcast(tensor) or len(tensor) % samples:
        return False
    is_attention_mask = tensor.dim() == 2 and tensor.shape[0] == tensor.shape[1]
    return len(tensor) == samples or not is_attention_mask


class CheckIndices(TorchDispatchMode):
    """Raises IndexError for an index beyond the end of an axis, as the CPU does. It waits for the device.

    A model may hold positions that fit only its own batches. On a GPU they would fail an assertion in a kernel, after
    which the process cannot use the device again.
    """

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        named = dict(zip((argument.name for argument in func._schema.arguments), args, strict=False))  # noqa: SLF001
        for index, length in _indexed_axes(named):
            is_checked = isinstance(index, Tensor) and index.dtype in {torch.int32, torch.int64} and not index.is_meta
            if is_checked and index.numel() and int(index.max()) >= length:
                raise IndexError(f"{func} got an index beyond the length {length}")
        return func(*args, **(kwargs or {}))


def _indexed_axes(named: dict[str, Any]) -> list[tuple[Any, int]]:
    """Return the indices among an operator's arguments, each with the length of its axis."""
    if named.keys() >= {"self", "dim", "index"} and named["self"].dim():  # index_select, gather, scatter, index_add
        return [(named["index"], named["self"].shape[named["dim"]])]
    if "self" in named and isinstance(named.get("indices"), list | tuple):  # index, index_put
        return list(zip(named["indices"], named["self"].shape, strict=False))
    if named.keys() >= {"weight", "indices"}:  # embedding
        return [(named["indices"], len(named["weight"]))]
    if named.keys() >= {"self", "target", "ignore_index"}:  # nll_loss
        targets = named["target"].masked_fill(named["target"] == named["ignore_index"], 0)
        return [(targets, named["self"].shape[min(1, named["self"].dim() - 1)])]
    return []
