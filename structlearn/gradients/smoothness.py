"""How the loss and its gradient change along the gradient (Santurkar 2018)."""

from collections.abc import Callable
from typing import Final, NamedTuple

import torch
from torch import Tensor, nn

from structlearn.arguments.checks import check_positive
from structlearn.gradients.trainable_parameters import Trained, squared_norm
from structlearn.torch_utils.restore_state import preserve_values, trial_pass

LR_MULTIPLES: Final = (0.5, 1.0, 2.0, 4.0)
"""The rates r that are tried, as multiples of the learning rate."""


class Smoothness(NamedTuple):
    """Loss L and gradient at the points w - r g, where g is the gradient at w. All are scalars on the device."""

    loss: Tensor
    """L(w)."""
    loss_low: Tensor
    """Lowest L(w - r g)."""
    loss_high: Tensor
    """Highest L(w - r g)."""
    change_low: Tensor
    """Lowest distance of the gradient there from g."""
    change_high: Tensor
    """Highest distance of the gradient there from g."""
    smoothness: Tensor
    """Highest ratio of that distance to the length of the step, r ‖g‖. It is nan if there is no step."""


def smoothness(
    model: nn.Module, compute: Callable[[], Tensor], lr: float, *, mean: Callable[[list[Tensor]], None] | None = None
) -> Smoothness:
    """Follow the gradient of a batch with rates of half to four times a learning rate.

    Every pass draws the same random numbers. Weights, buffers and generators are as before afterwards, and no ``grad``
    changes. It needs the memory of four more copies of the weights.

    Args:
        model: The model, in the mode in which it is trained.
        compute: Returns the loss of one batch, always the same one.
        lr: The learning rate.
        mean: Replaces tensors by their means over all processes that share the batch.
    """
    check_positive("lr", lr, zero=True)
    trained = Trained(model)

    def measure() -> tuple[Tensor, list[Tensor]]:
        with trial_pass(model):
            loss = compute()
            found = [*trained.gradients(loss), loss.detach().reshape(1)]
        if mean is not None:  # in place, and autograd may have given two parameters the same memory
            mean(found := [each.clone(memory_format=torch.contiguous_format) for each in found])
        return found.pop().double(), found

    loss, gradient = measure()
    weights = [each.detach() for each in trained.parameters]
    losses, changes = [], []
    for factor in LR_MULTIPLES:
        with preserve_values(weights):
            torch.foreach.add_(weights, gradient, alpha=-factor * lr)
            there, slope = measure()
        losses.append(there)
        changes.append(squared_norm(torch.foreach.sub(slope, gradient)).sqrt())
        del slope
    steepest = torch.stack([change / factor for change, factor in zip(changes, LR_MULTIPLES, strict=True)]).max()
    ranges = (*torch.cat(losses).aminmax(), *torch.stack(changes).aminmax())
    return Smoothness(loss[0], *ranges, steepest / (lr * squared_norm(gradient).sqrt()))
