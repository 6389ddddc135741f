"""The scaled forms of the layers that only transformers have."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import linear

from structlearn.scala.scaled_layers import Scaled, ScaledLinear
from structlearn.torch_utils.attention import PrunedMultiheadAttention
from structlearn.torch_utils.transposed_linear import TransposedLinear


class ScaledTransposedLinear(Scaled, TransposedLinear):
    """transformers' ``Conv1D`` with scaled inputs. Its weight is (inputs, outputs)."""

    weight: nn.Parameter
    bias: nn.Parameter

    @property
    def weight_shape(self) -> tuple[int, ...]:
        """(outputs, inputs)."""
        return self.weight.shape[::-1]

    def spread(self, values: Tensor) -> Tensor:
        """Reshape one value per input so that it broadcasts to the weight."""
        return values[:, None]

    def forward(self, x: Tensor) -> Tensor:
        """Map (..., inputs) to (..., outputs)."""
        return linear(x * self.scale, self.weight.T, self.bias)

    def extra_repr(self) -> str:
        """Return the sizes and the scaling."""
        return f"nf={self.nf}, nx={self.nx}{super().extra_repr()}"


class ScaledAttention(Scaled, PrunedMultiheadAttention):
    """`nn.MultiheadAttention` whose queries, keys and values are projected from scaled inputs."""

    plain = PrunedMultiheadAttention
    weight_name = "in_proj_weight"

    @property
    def weight(self) -> Tensor:  # type: ignore[override]
        """The weight of the three projections."""
        return self.in_proj_weight

    @property
    def bias(self) -> Tensor | None:
        """Their bias."""
        return self.in_proj_bias

    def forward(self, query: Tensor, key: Tensor, value: Tensor, *options: Any, **named: Any) -> Any:
        """Return the output and the attention weights, as :class:`torch.nn.MultiheadAttention` does."""
        return super().forward(query * self.scale, key * self.scale, value * self.scale, *options, **named)


class ScaledTiedHead(ScaledLinear):
    """An output layer with scaled inputs whose weight is an embedding's.

    The embedding must not change, so the scaling is folded into the normalization before the layer.
    """

    norm: tuple[nn.Module]
    """That normalization; in a tuple, so that it is not a submodule."""

    @torch.no_grad()
    def fold_scale(self) -> None:
        """Multiply the normalization's scale and shift by the factors."""
        for parameter in vars(self).pop("norm")[0].parameters():
            parameter.mul_(self.scale)
