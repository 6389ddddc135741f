"""The vision transformer."""

from math import ceil
from typing import Final

from torch import Tensor, nn

from structlearn.arguments.checks import check_count
from structlearn.models.base import Net, init_sequential
from structlearn.models.input_shapes import check_image
from structlearn.models.transformer import Transformer

POSITION_STD: Final = 1.0
"""Positions start as large as the patches' embeddings; smaller ones learn the digits more slowly."""


class Patches(nn.Module):
    """Embed each patch: (batch, channels, height, width) to (batch, patches, embedding)."""

    def __init__(self, channels: int, embedding: int, patch: int, padding: tuple[int, int]) -> None:
        super().__init__()
        self.conv = nn.Conv2d(channels, embedding, patch, stride=patch, padding=padding)

    def forward(self, x: Tensor) -> Tensor:
        """Return the patches' embeddings, row by row."""
        y: Tensor = self.conv(x).flatten(2).transpose(1, 2)
        return y


class MeanOverPatches(nn.Module):
    """(batch, patches, embedding) to (batch, embedding)."""

    def forward(self, x: Tensor) -> Tensor:
        """Return the mean of each image's patches."""
        return x.mean(1)


def default_patch(side: int) -> int:
    """Return the side of a patch for images with this longer side."""
    return min(max(ceil(side / 8), 2), 16)


def vit(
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
    patch: int | None = None,
) -> Net:
    """A small vision transformer (Dosovitskiy and others 2021), with the mean over patches in place of a class token.

    With `embedding=768, layers=12, heads=12` it is ViT-B/16 for images of 224 pixels: torchvision's 86,567,656
    parameters, less the 1,536 of the class token and its position.

    Args:
        input_shape: (channels, height, width). Sides that are no multiple of `patch` are padded with zeros.
        outputs: Number of classes or targets.
        width: Factor on `embedding` and `hidden`.
        activation: That of the MLPs.
        dropout: Rate of the dropout at the end of each residual branch, and before the output layer.
        embedding: Size of the vector that stands for a patch; a multiple of `heads`.
        layers: Number of blocks.
        heads: Attention heads of each block.
        hidden: Hidden units of each MLP; None: four times `embedding`.
        patch: Side of a patch in pixels; None: an eighth of the image's longer side, rounded up, from 2 to 16.
    """
    channels, rows, columns = check_image("vit", input_shape)
    side = max(rows, columns)
    if patch is None:
        patch = default_patch(side)
    elif check_count("patch", patch) > side:
        raise ValueError(f"patch={patch} is larger than the images of {rows} x {columns} pixels; give at most {side}")
    transformer = Transformer(
        ceil(rows / patch) * ceil(columns / patch), width=width, embedding=embedding, layers=layers, heads=heads,
        hidden=hidden, activation=activation, dropout=dropout, causal=False,
    )  # fmt: skip
    size = nn.init.normal_(transformer.positions, std=POSITION_STD).shape[1]
    patches = Patches(channels, size, patch, padding=(ceil(-rows % patch / 2), ceil(-columns % patch / 2)))
    return Net(init_sequential([patches, transformer, MeanOverPatches()], "identity"), size, outputs, dropout=dropout)
