"""The trainable parameters of a model, and their gradients with sparsity masks applied."""

from collections.abc import Sequence

import torch
from torch import Tensor, nn

from structlearn.sparse.prunable_layers import MASK_ATTRIBUTE, masked_weight


class Trained:
    """The parameters of a model that require gradients. Gradients of pruned weights count as zero.

    Raises:
        ValueError: the model has no such parameter.
    """

    def __init__(self, model: nn.Module) -> None:
        self.parameters: list[Tensor] = [each for each in model.parameters() if each.requires_grad]
        if not self.parameters:
            raise ValueError("the network has no parameter that requires a gradient; give one that can be trained")
        layers = [layer for layer in model.modules() if MASK_ATTRIBUTE in vars(layer)]
        self._masks: dict[Tensor, Tensor] = {masked_weight(layer): vars(layer)[MASK_ATTRIBUTE] for layer in layers}

    def gradients(self, outputs: Tensor, weights: Tensor | None = None) -> list[Tensor]:
        """Return the gradient of a scalar, or of outputs times weights, for each parameter. No ``grad`` changes."""
        found = torch.autograd.grad(outputs, self.parameters, weights, materialize_grads=True)
        return self.masked(self.parameters, found)

    def masked(self, parameters: Sequence[Tensor], gradients: Sequence[Tensor]) -> list[Tensor]:
        """Return the gradients of some parameters as dense tensors, with 0 for pruned weights."""
        dense = (each.to_dense() if each.is_sparse else each for each in gradients)
        return [
            gradient if (mask := self._masks.get(parameter)) is None else gradient * mask
            for parameter, gradient in zip(parameters, dense, strict=True)
        ]


def squared_norm(tensors: Sequence[Tensor]) -> Tensor:
    """Return the sum of the squares of all entries, in float64 on their device."""
    wide = [each.float() if each.element_size() < 4 else each for each in tensors]
    return torch.stack(torch.foreach.norm(wide)).double().square().sum()
