"""Outputs that are probabilities: find out for certain whether a sigmoid or a softmax gave them, and undo that."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from structlearn.torch_utils.model_outputs import find_logits

_TO_PROBABILITIES: Final = frozenset(
    {
        *(torch.sigmoid, torch.sigmoid_, Tensor.sigmoid, Tensor.sigmoid_, functional.sigmoid, torch.special.expit),
        *(torch.softmax, Tensor.softmax, functional.softmax, torch.special.softmax),
    }
)


class _Probabilities(TorchFunctionMode):
    """Keeps the sorted results of each sigmoid and softmax that has a given number of values."""

    def __init__(self, count: int) -> None:
        super().__init__()
        self._count = count
        self.results: list[Tensor] = []

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        if func in _TO_PROBABILITIES and result.numel() == self._count:
            self.results.append(_sorted_values(result))
        return result


def ends_in_probabilities(output: Any, forward: Callable[[], Any]) -> bool:
    """Return whether a model's output has the values of a sigmoid or a softmax, in any shape and order.

    Args:
        output: what the model has returned.
        forward: calls it again. That is needed only if the output lies between 0 and 1.
    """
    given = find_logits(output)
    if given is None or not given.is_floating_point() or not ((given >= 0) & (given <= 1)).all():
        return False
    with torch.no_grad(), torch.compiler.set_stance("force_eager"), _Probabilities(given.numel()) as seen:
        again = find_logits(forward())
    return again is not None and any(map(_sorted_values(again).equal, seen.results))


def as_logits(probabilities: Tensor, *, of_classes: bool) -> Tensor:
    """Return the finite logits that give these probabilities: of classes by a softmax, and else by a sigmoid."""
    limits = torch.finfo(probabilities.dtype)
    return probabilities.clamp(min=limits.tiny).log() if of_classes else probabilities.logit(limits.eps)


def _sorted_values(values: Tensor) -> Tensor:
    return values.detach().flatten().double().sort().values
