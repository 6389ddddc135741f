"""A contrastive model with two towers, which matches the upper half of an image with its lower half."""

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, normalize

HALF_IMAGE = 14 * 28
EMBEDDING = 32
TEMPERATURE = 0.1


def tower(width: int) -> nn.Module:
    """Return an MLP with two hidden layers that embeds half an image."""
    return nn.Sequential(
        nn.Linear(HALF_IMAGE, width), nn.GELU(), nn.Linear(width, width), nn.GELU(), nn.Linear(width, EMBEDDING)
    )


class Towers(nn.Module):
    """One tower for each half."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.upper = tower(width)
        self.lower = tower(width)

    def forward(self, images: Tensor) -> Tensor:
        """Return the similarity of each upper half with each lower half, of shape (batch, batch)."""
        upper, lower = images.flatten(1).chunk(2, dim=1)
        return normalize(self.upper(upper)) @ normalize(self.lower(lower)).T / TEMPERATURE


class MatchHalves:
    """The task of finding each half's partner in its batch. The images' classes are not used."""

    def loss(self, model: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
        """Return the mean of the cross-entropies in both directions."""
        logits = model(batch[0])
        partners = torch.arange(len(logits), device=logits.device)
        return (cross_entropy(logits, partners) + cross_entropy(logits.T, partners)) / 2

    def metrics(self, model: nn.Module, batch: tuple[Tensor, Tensor]) -> dict[str, Tensor]:
        """Return the share of upper halves whose most similar lower half is their own."""
        logits = model(batch[0])
        partners = torch.arange(len(logits), device=logits.device)
        return {"accuracy": (logits.argmax(1) == partners).float().mean()}
