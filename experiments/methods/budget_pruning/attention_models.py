"""A small GPT and a vision transformer, with a factor on their widths. The number of heads does not depend on it."""

from typing import Final, cast

import torch
from torch import Tensor, nn
from torch.nn import functional

HEADS: Final = 4
CONTEXT: Final = 64
CHARACTERS: Final = 65


class Attention(nn.Module):
    """Self-attention with separate projections, which Torch-Pruning can prune too."""

    def __init__(self, width: int, *, is_causal: bool) -> None:
        super().__init__()
        self.heads, self.is_causal = HEADS, is_causal
        inner = HEADS * max(1, width // HEADS)
        self.query, self.key, self.value = (nn.Linear(width, inner) for _ in range(3))
        self.output = nn.Linear(inner, width)

    def forward(self, inputs: Tensor) -> Tensor:
        """Map (batch, positions, width) to the same shape."""
        batch, positions, _ = inputs.shape
        queries, keys, values = (
            layer(inputs).view(batch, positions, self.heads, -1).transpose(1, 2)
            for layer in (self.query, self.key, self.value)
        )
        mixed = functional.scaled_dot_product_attention(queries, keys, values, is_causal=self.is_causal)
        return cast("Tensor", self.output(mixed.transpose(1, 2).flatten(2)))


class Layer(nn.Module):
    """Attention and an MLP, each behind a LayerNorm."""

    def __init__(self, width: int, *, is_causal: bool) -> None:
        super().__init__()
        self.norm, self.attention = nn.LayerNorm(width), Attention(width, is_causal=is_causal)
        self.mlp = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, hidden: Tensor) -> Tensor:
        """Add both branches to the input."""
        hidden = hidden + self.attention(self.norm(hidden))
        return cast("Tensor", hidden + self.mlp(hidden))


class Transformer(nn.Module):
    """Three layers between an embedding and a linear head, with GPT-2's initialization."""

    def __init__(self, embedding: nn.Module, width: int, positions: int, classes: int, *, is_causal: bool) -> None:
        super().__init__()
        self.embedding, self.positions = embedding, nn.Embedding(positions, width)
        self.layers = nn.Sequential(*(Layer(width, is_causal=is_causal) for _ in range(3)))
        self.norm, self.head = nn.LayerNorm(width), nn.Linear(width, classes)
        for layer in self.modules():
            if isinstance(layer, nn.Linear | nn.Embedding):
                nn.init.normal_(layer.weight, std=0.02)
            if isinstance(layer, nn.Linear):
                nn.init.zeros_(layer.bias)

    def encode(self, inputs: Tensor) -> Tensor:
        """Return the features of each position."""
        hidden = self.embedding(inputs) + self.positions(torch.arange(inputs.shape[1]))
        return cast("Tensor", self.norm(self.layers(hidden)))


class Gpt(Transformer):
    """A GPT of width 96 on characters."""

    def __init__(self, factor: float = 1.0) -> None:
        width = round(96 * factor)
        super().__init__(nn.Embedding(CHARACTERS, width), width, CONTEXT, CHARACTERS, is_causal=True)

    def forward(self, tokens: Tensor) -> Tensor:
        """Return the logits of each next character."""
        return cast("Tensor", self.head(self.encode(tokens)))


class Vit(Transformer):
    """A vision transformer of width 64, on the 16 patches of a gray image of 28 x 28 pixels."""

    def __init__(self, factor: float = 1.0) -> None:
        width = round(64 * factor)
        super().__init__(nn.Linear(49, width), width, 16, 10, is_causal=False)

    def forward(self, images: Tensor) -> Tensor:
        """Return the logits of the mean over patches."""
        patches = images.reshape(-1, 4, 7, 4, 7).transpose(2, 3).reshape(-1, 16, 49)
        return cast("Tensor", self.head(self.encode(patches).mean(1)))
