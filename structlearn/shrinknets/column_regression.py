"""A linear or logistic regression whose input columns can be pruned (ShrinkNets draft, sections 3.4 and 4.4)."""

from math import prod

from torch import Tensor, nn


class ColumnRegression(nn.Module):
    """One linear map of the flattened inputs, behind a fixed layer that selects columns.

    That layer starts as the identity. Its outputs are units like any others, so they can get switches and be removed.
    Its weights are frozen, and no penalty acts on them. They take memory in the square of the number of columns.

    Args:
        input_shape: Shape of one sample.
        outputs: Number of classes or targets.
    """

    def __init__(self, input_shape: tuple[int, ...], outputs: int) -> None:
        super().__init__()
        count = prod(input_shape)
        self.columns = nn.Linear(count, count, bias=False)
        nn.init.eye_(self.columns.weight)
        self.columns.weight.requires_grad = False
        self.head = nn.Linear(count, outputs)

    def forward(self, x: Tensor) -> Tensor:
        """Map (batch, *input_shape) to (batch, outputs)."""
        outputs: Tensor = self.head(self.columns(x.flatten(1)))
        return outputs
