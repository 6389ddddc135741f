"""The loss of each task."""

from collections.abc import Callable, Mapping
from typing import Any, Final

from torch import Tensor
from torch.nn.functional import cross_entropy, mse_loss

Criterion = Callable[[Any, Any], Tensor]


def _sequence(answer: Tensor, targets: Tensor) -> Tensor:
    return cross_entropy(answer.flatten(0, -2), targets.flatten(0, answer.dim() - 2))  # classes, or probabilities


def _regression(answer: Tensor, targets: Tensor) -> Tensor:
    if answer.shape != targets.shape:  # torch would compare every answer with every target
        raise ValueError(
            f"the network answers with the shape {tuple(answer.shape)}, and the targets have {tuple(targets.shape)}; "
            f"give both one shape: targets[:, None], say"
        )
    return mse_loss(answer, targets)


LOSSES: Final[Mapping[str, Criterion]] = {
    "classification": cross_entropy,
    "sequence": _sequence,
    "regression": _regression,
}
