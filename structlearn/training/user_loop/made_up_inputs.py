"""Made-up inputs of the form of real ones, for a state dict that needs an example and must hold no training sample."""

from collections.abc import Callable
from copy import deepcopy
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn.utils.rnn import PackedSequence
from torch.overrides import TorchFunctionMode


def made_up_arguments(arguments: list[Any]) -> list[Any]:
    """Return the positional and the keyword arguments of a call with other data, also within the user's objects.

    An argument that is one number or one text stays, because it is an option such as a mode.
    """
    args, kwargs = arguments
    return [list(map(_made_up, args)), {name: _made_up(value) for name, value in kwargs.items()}]


def _made_up(value: Any) -> Any:
    if isinstance(value, Tensor):
        return _made_up_tensor(value)
    if isinstance(value, PackedSequence):
        return value._replace(data=_made_up_tensor(value.data))
    if isinstance(value, np.ndarray) and value.dtype.kind in "biuf":
        return _made_up_tensor(torch.from_numpy(value.copy())).numpy()
    if type(value) in (list, tuple):
        return type(value)(["text" if isinstance(item, str) else _made_up(item) for item in value])
    if type(value) is dict:
        return {key: _made_up(item) for key, item in value.items()}
    with _MakeUpCopies():
        return deepcopy(value)


class _MakeUpCopies(TorchFunctionMode):
    """Gives a deep copy made-up tensors."""

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        return _made_up_tensor(args[0]) if func is Tensor.__deepcopy__ else func(*args, **(kwargs or {}))


def _made_up_tensor(real: Tensor) -> Tensor:
    """Return a tensor that the model takes in place of a real one, and that keeps at most one of its values."""
    real = real.detach()
    if real.is_nested:
        return torch.nested.as_nested_tensor(list(map(_made_up_tensor, real.unbind())), layout=real.layout)
    if not real.dim() or not real.numel():
        return real.clone()
    if real.layout != torch.strided:  # such as the adjacency matrix of a graph
        corner = torch.zeros(real.dim(), 1, dtype=torch.int64, device=real.device)
        values = torch.ones(1, dtype=real.dtype, device=real.device)
        made_up = torch.sparse_coo_tensor(corner, values, real.shape, check_invariants=True)
        return made_up.to_sparse(layout=real.layout)
    if real.is_floating_point() or real.is_complex():
        noise = torch.rand(real.shape, generator=torch.Generator().manual_seed(0), device="cpu")
        return torch.empty_like(real).copy_(noise)
    return _made_up_integers(real)


def _made_up_integers(real: Tensor) -> Tensor:
    if real.dtype == torch.bool:  # a mask rarely hides the first position, whichever value means hidden
        return torch.full_like(real, bool(real.flatten()[0]))
    if real.dim() > 1:  # a valid token, index and mask
        return torch.full_like(real, int(real.any()))
    made_up = torch.full_like(real, int(real.max()))  # lengths must match the padded inputs
    if not real[0]:  # offsets must begin with 0
        made_up[0] = 0
    return made_up
