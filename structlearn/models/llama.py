"""Llama: a causal transformer with RMSNorm, rotary positions and SwiGLU.

As in `transformer`, no forward pass names the number of heads or the width, so pruning can change either.
"""

from math import ceil
from typing import Final

import torch
from torch import Tensor, nn
from torch.nn import functional as F  # noqa: N812

from structlearn.arguments.checks import check_count
from structlearn.models.activations import channel_growth
from structlearn.models.base import Net, scale_width
from structlearn.models.input_shapes import check_shape
from structlearn.models.transformer import PreNorm, head_size, mlp_activation

INIT_STD: Final = 0.02
"""The initial standard deviation of all matrices: `initializer_range` in transformers."""
NORM_EPS: Final = 1e-5
"""What RMSNorm adds to the mean square, as in Llama 2: `rms_norm_eps` in transformers."""
ROTARY_BASE: Final = 10_000.0
"""The base of the rotary positions' wavelengths: `rope_theta` in transformers."""
HIDDEN_MULTIPLE: Final = 16
"""The default number of hidden units is a multiple of this, which suits a GPU's matrix kernels."""


def default_hidden(embedding: int) -> int:
    """Return 8/3 of `embedding`, rounded up: SwiGLU's three matrices then have about the size of GPT's two."""
    return HIDDEN_MULTIPLE * ceil(8 * embedding / (3 * HIDDEN_MULTIPLE))


def rotate_by_position(query: Tensor, key: Tensor) -> tuple[Tensor, Tensor]:
    """Apply rotary positions (Su and others 2021) to queries and keys of shape (batch, heads, T, head_dim).

    Channel i is paired with i + head_dim / 2, as in transformers. The angles are computed in each call, in float32. A
    buffer would limit T, and be rounded when the model is cast or averaged between ranks.
    """
    length, size = query.shape[-2:]
    exponents = torch.arange(0, size, 2, dtype=torch.float32, device=query.device) / size
    angles = torch.arange(length, dtype=torch.float32, device=query.device).unsqueeze(1) * ROTARY_BASE**-exponents
    cos, sin = angles.cos().to(query.dtype), angles.sin().to(query.dtype)

    def rotate(x: Tensor) -> Tensor:
        first, second = x.chunk(2, dim=-1)
        return torch.cat([first * cos - second * sin, first * sin + second * cos], dim=-1)

    return rotate(query), rotate(key)


torch.fx.wrap("rotate_by_position")  # it reads sizes, which a symbolic trace does not know


class RotaryAttention(nn.Module):
    """Causal self-attention without its output projection: (batch, T, width) to (batch, T, heads * head_dim).

    Each head of keys and values serves a group of consecutive query heads (Ainslie and others 2023).
    """

    def __init__(self, width: int, heads: int, kv_heads: int) -> None:
        super().__init__()
        self.head_dim = width // heads
        self.query = nn.Linear(width, width, bias=False)
        self.key = nn.Linear(width, kv_heads * self.head_dim, bias=False)
        self.value = nn.Linear(width, kv_heads * self.head_dim, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        """Return the outputs of all heads, concatenated."""
        query, key, value = (
            layer(x).unflatten(-1, (-1, self.head_dim)).transpose(1, 2) for layer in (self.query, self.key, self.value)
        )
        query, key = rotate_by_position(query, key)
        # Torch's `enable_gqa` would rule out its memory-efficient kernel. Groups of one head are not copied.
        group = query.shape[1] // key.shape[1]
        key, value = (each.unsqueeze(2).expand(-1, -1, group, -1, -1).flatten(1, 2) for each in (key, value))
        return F.scaled_dot_product_attention(query, key, value, is_causal=True).transpose(1, 2).flatten(2)


class GatedUnits(nn.Module):
    """`activation(gate(x)) * up(x)`, the hidden layer of SwiGLU and its relatives (Shazeer 2020)."""

    def __init__(self, width: int, hidden: int, activation: str) -> None:
        super().__init__()
        self.gate = nn.Linear(width, hidden, bias=False)
        self.activation = mlp_activation(activation)
        self.up = nn.Linear(width, hidden * channel_growth(activation), bias=False)

    def forward(self, x: Tensor) -> Tensor:
        """Map (batch, T, width) to the hidden units at each position."""
        y: Tensor = self.activation(self.gate(x)) * self.up(x)
        return y


class LlamaBlock(nn.Module):
    """Self-attention, then a gated MLP; each is a residual branch."""

    def __init__(self, width: int, heads: int, kv_heads: int, hidden: int, *, activation: str, dropout: float) -> None:
        super().__init__()
        self.attention = PreNorm(
            nn.RMSNorm(width, NORM_EPS),
            dropout,
            heads=RotaryAttention(width, heads, kv_heads),
            out=nn.Linear(width, width, bias=False),
        )
        self.mlp = PreNorm(
            nn.RMSNorm(width, NORM_EPS),
            dropout,
            hidden=GatedUnits(width, hidden, activation),
            out=nn.Linear(hidden * channel_growth(activation), width, bias=False),
        )

    def forward(self, x: Tensor) -> Tensor:
        """Map (batch, T, width) to the same shape."""
        y: Tensor = self.mlp(self.attention(x))
        return y


class Blocks(nn.ModuleList):
    """Blocks that run in turn. In a Sequential, `optimizer.layer_decay` would not know a single one for a block."""

    def forward(self, x: Tensor) -> Tensor:
        """Map (batch, T, width) to the same shape."""
        for block in self:
            x = block(x)
        return x


def llama(
    input_shape: tuple[int, ...],
    outputs: int,
    *,
    width: float = 1.0,
    activation: str = "silu",
    dropout: float = 0.0,
    embedding: int = 64,
    layers: int = 4,
    heads: int = 4,
    kv_heads: int | None = None,
    hidden: int | None = None,
    tied: bool = False,
) -> Net:
    """A small Llama (Touvron and others 2023): int64 tokens (batch, T) to logits of the next one (batch, T, outputs).

    It has no biases, and all matrices start normal with standard deviation 0.02. With the same weights it gives the
    logits of transformers' `LlamaForCausalLM` with `rms_norm_eps=1e-5`.

    Args:
        input_shape: (T,), the context length; sequences of any length can be given later.
        outputs: Size of the vocabulary.
        width: Factor on `embedding` and `hidden`. The numbers of heads stay, and their size is rounded to an even one.
        activation: That of the MLPs' gates; silu gives SwiGLU.
        dropout: Rate of the dropout at the end of each residual branch, and before the output layer.
        embedding: Size of the vector that stands for a token; a multiple of twice `heads`.
        layers: Number of blocks.
        heads: Attention heads of each block.
        kv_heads: Heads of keys and values; a divisor of `heads`. None: as many as `heads`.
        hidden: Hidden units of each MLP; None: 8/3 of `embedding`, rounded up to a multiple of 16.
        tied: Whether the output layer shares its weight with the token embedding.
    """
    check_shape("llama", input_shape, ("time",))
    pairs, odd = divmod(head_size(embedding, heads), 2)
    if odd:
        raise ValueError(
            f"embedding={embedding} gives heads={heads} an odd size, but rotary positions turn pairs of channels; "
            f"give a multiple of {2 * heads}"
        )
    kv_heads = heads if kv_heads is None else check_count("kv_heads", kv_heads)
    if heads % kv_heads:
        raise ValueError(f"heads={heads} cannot be split among kv_heads={kv_heads}; give a divisor of {heads}")
    size = heads * 2 * scale_width(pairs, width)
    units = scale_width(default_hidden(embedding) if hidden is None else check_count("hidden", hidden), width)
    tokens = nn.Embedding(check_count("outputs", outputs), size)
    blocks = Blocks()
    for _ in range(check_count("layers", layers)):
        blocks.append(LlamaBlock(size, heads, kv_heads, units, activation=activation, dropout=dropout))
    net = Net(nn.Sequential(tokens, blocks, nn.RMSNorm(size, NORM_EPS)), size, outputs, dropout=dropout)
    net.head.register_parameter("bias", None)
    if tied:
        net.head.weight = tokens.weight
    for weight in net.parameters():
        if weight.dim() > 1 and not weight.is_meta:
            nn.init.normal_(weight, std=INIT_STD)
    return net
