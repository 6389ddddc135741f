"""A causal transformer for text."""

from typing import Final

import torch
from torch import nn

from structlearn.arguments.checks import check_count
from structlearn.models.base import Net, init_sequential
from structlearn.models.input_shapes import check_shape
from structlearn.models.transformer import Transformer

EMBEDDING_STD: Final = 0.1
"""The initial standard deviation of the embeddings of tokens and positions."""


def gpt(
    input_shape: tuple[int, ...],
    outputs: int,
    *,
    width: float = 1.0,
    activation: str = "gelu",
    dropout: float = 0.0,
    embedding: int = 64,
    layers: int = 4,
    heads: int = 4,
    hidden: int | None = None,
    tied: bool = False,
) -> Net:
    """A small GPT-2 (Radford and others 2019): int64 tokens (batch, T) to logits of the next one (batch, T, outputs).

    The output at t depends on the tokens up to t only. With `embedding=768, layers=12, heads=12, tied=True`, 1,024
    positions and 50,257 tokens it has GPT-2's 124,439,808 parameters, and a bias for each token.

    Args:
        input_shape: (T,), the context length; shorter sequences can be given later.
        outputs: Size of the vocabulary.
        width: Factor on `embedding` and `hidden`.
        activation: That of the MLPs.
        dropout: Rate of the dropout at the end of each residual branch, and before the output layer.
        embedding: Size of the vector that stands for a token; a multiple of `heads`.
        layers: Number of blocks.
        heads: Attention heads of each block.
        hidden: Hidden units of each MLP; None: four times `embedding`.
        tied: Whether the output layer shares its weight with the token embedding. That saves little with a vocabulary
            of characters, and methods that replace a layer's weight, such as `variational`, refuse it.
    """
    (length,) = check_shape("gpt", input_shape, ("time",))
    transformer = Transformer(
        length, width=width, embedding=embedding, layers=layers, heads=heads, hidden=hidden, activation=activation,
        dropout=dropout, causal=True,
    )  # fmt: skip
    size = nn.init.normal_(transformer.positions, std=EMBEDDING_STD).shape[1]
    tokens = nn.Embedding(check_count("outputs", outputs), size)
    nn.init.normal_(tokens.weight, std=EMBEDDING_STD)
    net = Net(init_sequential([tokens, transformer], "identity"), size, outputs, dropout=dropout)
    with torch.no_grad():  # as in GPT-2: the branches together start with the same variance at any depth
        for name, weight in transformer.named_parameters():
            if name.endswith(".out.weight"):
                weight.div_((2 * layers) ** 0.5)
    if tied:
        net.head.weight = tokens.weight
    return net
