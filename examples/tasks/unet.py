"""A small U-Net that finds discs and squares in noise."""

import torch
from torch import Tensor, nn


def load(samples: int = 1000) -> tuple[Tensor, Tensor]:
    """Return noisy images (N, 1, 32, 32) and their masks: 0 background, 1 disc, 2 square."""
    disc, square = torch.cartesian_prod(*[torch.arange(32)] * 2).view(32, 32, 2) - 32 * torch.rand(2, samples, 1, 1, 2)
    masks = torch.where(square.abs().amax(-1) < 4, 2, (disc.norm(dim=-1) < 7).long())
    return (masks > 0)[:, None] + 0.5 * torch.randn(samples, 1, 32, 32), masks


def _block(inputs: int, outputs: int) -> nn.Sequential:
    return nn.Sequential(nn.Conv2d(inputs, outputs, 5, padding=2, bias=False), nn.BatchNorm2d(outputs), nn.ReLU())


class UNet(nn.Module):
    """Two resolutions, with a skip connection."""

    def __init__(self, outputs: int) -> None:
        super().__init__()
        self.down, self.up = _block(1, 8), nn.Sequential(_block(24, 8), nn.Conv2d(8, outputs, 1))
        self.bottom = nn.Sequential(nn.MaxPool2d(2), _block(8, 16), _block(16, 16), nn.Upsample(scale_factor=2))

    def forward(self, images: Tensor) -> Tensor:
        """Return the logits of each pixel, (N, classes, 32, 32)."""
        skip = self.down(images)
        return self.up(torch.cat([skip, self.bottom(skip)], 1))
