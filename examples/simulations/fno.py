"""A Fourier neural operator in one dimension (Li 2021), for docs/guides/simulations.md."""

import torch
from torch import Tensor, nn


class FourierLayer(nn.Module):
    """Mixes the channels at each point, and in each of the lowest frequencies."""

    def __init__(self, width: int, modes: int) -> None:
        super().__init__()
        self.pointwise = nn.Conv1d(width, width, 1)
        self.weight = nn.Parameter(torch.randn(width, width, modes, dtype=torch.complex64) / width)

    def forward(self, x: Tensor) -> Tensor:
        """Map (samples, width, points) to the same shape."""
        spectrum = torch.fft.rfft(x)[..., : self.weight.shape[-1]]
        mixed = torch.einsum("bim,iom->bom", spectrum, self.weight)
        return nn.functional.gelu(self.pointwise(x) + torch.fft.irfft(mixed, x.shape[-1]))


class FNO(nn.Sequential):
    """Maps (samples, fields, points) to the same shape, on any periodic grid of at least twice `modes` points."""

    def __init__(self, fields: int = 3, width: int = 16, modes: int = 16, depth: int = 3) -> None:
        layers = [FourierLayer(width, modes) for _ in range(depth)]
        super().__init__(nn.Conv1d(fields, width, 1), *layers, nn.Conv1d(width, fields, 1))
