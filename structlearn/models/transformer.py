"""The layers that `vit` and `gpt` share: a pre-LayerNorm transformer (Vaswani and others 2017; Xiong and others 2020).

`llama` uses some of them. No forward pass names the number of heads or the width, so pruning can change either without
the other.
"""

from collections import OrderedDict

import torch
from torch import Tensor, nn
from torch.nn import functional as F  # noqa: N812

from structlearn.arguments.checks import check_count
from structlearn.models.activations import MaxMin, activation_layer, channel_growth
from structlearn.models.base import Block, scale_width

HIDDEN_FACTOR = 4
"""Hidden units of an MLP for each unit of the embedding, unless `hidden` is given."""


def head_size(embedding: int, heads: int) -> int:
    """Return the channels of each attention head.

    Raises:
        ValueError: the heads cannot have equal sizes.
    """
    if check_count("embedding", embedding) % check_count("heads", heads):
        raise ValueError(f"embedding={embedding} cannot be split among heads={heads}; give a multiple of {heads}")
    return embedding // heads


def mlp_activation(name: str) -> nn.Module:
    """Return a new layer of an activation, for channels on the last axis."""
    return MaxMin(dim=-1) if name == "maxmin" else activation_layer(name)


class SelfAttention(nn.Module):
    """Multi-head self-attention without its output projection: (batch, T, width) to (batch, T, heads * head_dim)."""

    def __init__(self, width: int, heads: int, *, causal: bool) -> None:
        super().__init__()
        self.head_dim = width // heads
        self.causal = causal
        self.qkv = nn.Linear(width, 3 * width)

    def forward(self, x: Tensor) -> Tensor:
        """Return the outputs of all heads, concatenated."""
        query, key, value = self.qkv(x).unflatten(-1, (3, -1, self.head_dim)).permute(2, 0, 3, 1, 4).unbind(0)
        return F.scaled_dot_product_attention(query, key, value, is_causal=self.causal).transpose(1, 2).flatten(2)


class PreNorm(Block):
    """`x + dropout(layers(norm(x)))`."""

    def __init__(self, norm: nn.Module, dropout: float, **layers: nn.Module) -> None:
        super().__init__()
        self.branch = nn.Sequential(OrderedDict(norm=norm, **layers))
        if dropout:
            self.branch.add_module("dropout", nn.Dropout(dropout))

    def forward(self, x: Tensor) -> Tensor:
        """Return the sum of the input and the branch."""
        return x + self.branched(x)


class TransformerBlock(nn.Module):
    """Self-attention, then an MLP with one hidden layer; each is a residual branch."""

    def __init__(self, width: int, heads: int, hidden: int, *, activation: str, dropout: float, causal: bool) -> None:
        super().__init__()
        self.attention = PreNorm(
            nn.LayerNorm(width), dropout, heads=SelfAttention(width, heads, causal=causal), out=nn.Linear(width, width)
        )
        self.mlp = PreNorm(
            nn.LayerNorm(width),
            dropout,
            hidden=nn.Linear(width, hidden),
            activation=mlp_activation(activation),
            out=nn.Linear(hidden * channel_growth(activation), width),
        )

    def forward(self, x: Tensor) -> Tensor:
        """Map (batch, T, width) to the same shape."""
        y: Tensor = self.mlp(self.attention(x))
        return y


class Transformer(nn.Module):
    """Learned position embeddings, `layers` blocks and a LayerNorm: (batch, T, width) to the same shape.

    Args:
        length: The number of positions. T equals it; with `causal`, T may also be smaller.
        width: Factor on `embedding` and `hidden`. The number of heads stays, and their size is rounded.
        embedding: Size of the vector at each position; a multiple of `heads`.
        layers: Number of blocks.
        heads: Attention heads of each block.
        hidden: Hidden units of each MLP; None: four times `embedding`.
        activation: That of the MLPs.
        dropout: Rate of the dropout at the end of each residual branch.
        causal: Whether a position attends only to itself and to earlier ones.
    """

    def __init__(
        self,
        length: int,
        *,
        width: float,
        embedding: int,
        layers: int,
        heads: int,
        hidden: int | None,
        activation: str,
        dropout: float,
        causal: bool,
    ) -> None:
        super().__init__()
        size = heads * scale_width(head_size(embedding, heads), width)
        units = HIDDEN_FACTOR * size if hidden is None else scale_width(check_count("hidden", hidden), width)
        self.causal = causal
        self.positions = nn.Parameter(torch.empty(length, size))
        self.blocks = nn.ModuleList(
            TransformerBlock(size, heads, units, activation=activation, dropout=dropout, causal=causal)
            for _ in range(check_count("layers", layers))
        )
        self.norm = nn.LayerNorm(size)

    def forward(self, x: Tensor) -> Tensor:
        """Return the normalized output of the last block."""
        if not isinstance(x, torch.fx.Proxy):
            self._check_length(x.shape[1])
        x = x + self.positions[: x.shape[1]]
        for block in self.blocks:
            x = block(x)
        y: Tensor = self.norm(x)
        return y

    def _check_length(self, given: int) -> None:
        length = len(self.positions)
        if self.causal and given > length:
            raise ValueError(f"got {given} tokens, but the model was built for at most {length}; pass fewer")
        if not self.causal and given != length:
            raise ValueError(f"got images of {given} patches, but the model was built for {length}; resize them")
