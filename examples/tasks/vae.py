"""A variational autoencoder, whose loss is a task."""

import torch
from torch import Tensor, nn


class Vae(nn.Module):
    """A Gaussian code for images of 8 x 8 pixels."""

    def __init__(self, latent: int = 8) -> None:
        super().__init__()
        self.encoder = nn.Sequential(nn.Flatten(), nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 2 * latent))
        self.decoder = nn.Sequential(nn.Linear(latent, 128), nn.ReLU(), nn.Linear(128, 64), nn.Unflatten(1, (1, 8, 8)))

    def forward(self, images: Tensor) -> tuple[Tensor, Tensor]:
        """Return the reconstructions, and the KL divergence of each code from the prior."""
        mean, log_variance = self.encoder(images).chunk(2, 1)
        code = mean + torch.randn_like(mean) * (log_variance / 2).exp()
        return self.decoder(code), (mean.square() + log_variance.exp() - log_variance - 1).sum(1) / 2


class Elbo:
    """The negative evidence lower bound."""

    def loss(self, model: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
        """Return its mean over a batch of (images, classes)."""
        reconstructions, divergence = model(batch[0])
        return ((reconstructions - batch[0]).square().sum((1, 2, 3)) + divergence).mean()
