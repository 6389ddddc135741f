"""Statistics of the training samples, by which inputs, and the targets of a regression, are scaled."""

from dataclasses import dataclass
from typing import Any, Final, Self

import torch
from torch import Tensor

_PIECE: Final = 1 << 16  # numbers that fit into a CPU's cache


@dataclass(frozen=True, eq=False)
class Scaler:
    """Mean and standard deviation of training targets, by which the targets of a regression are standardised.

    Attributes:
        mean: float64, in a shape that fits a sample's target: see :func:`exact_statistics`.
        std: float64, of the same shape; 1 for a constant.
    """

    mean: Tensor
    std: Tensor

    @classmethod
    def of(cls, targets: Tensor) -> Self:
        """Return the statistics of training targets, (N, ...)."""
        return cls(*exact_statistics(targets))

    def to(self, device: torch.device) -> "Scaler":
        """Return the same on a device."""
        return Scaler(self.mean.to(device), self.std.to(device))

    def apply(self, targets: Tensor) -> Tensor:
        """Return targets as a network learns them, float32.

        The difference is taken in float64: of a year or a time, float32 would have lost the digits that matter.
        """
        return ((targets.double() - self.mean) / self.std).float()

    def about(self) -> dict[str, Any]:
        """Return both as plain values."""
        return {"mean": self.mean.tolist(), "std": self.std.tolist()}


def learnt(targets: Tensor, scaler: Scaler | None = None) -> Tensor:
    """Return targets as a loss takes them: classes as they are, numbers as float32, standardised by a scaler."""
    if scaler is not None:
        return scaler.apply(targets)
    return targets.float() if targets.is_floating_point() else targets


def statistics(inputs: Tensor) -> tuple[Tensor, Tensor]:
    """Return mean and standard deviation of inputs, as :func:`exact_statistics` does, in float32."""
    mean, std = _of_rows(inputs) if inputs.dim() == 2 and inputs.numel() > _PIECE else exact_statistics(inputs)
    return mean.float(), std.float()


def exact_statistics(samples: Tensor) -> tuple[Tensor, Tensor]:
    """Return mean and standard deviation as float64, in a shape that fits a sample; 1 for a constant's deviation.

    Args:
        samples: (N, F): of each column, (F,); (N, A, B): of all values, (1, 1); with more axes, such as (N, C, H, W):
            of each channel, (C, 1, 1).
    """
    if samples.dim() == 2:
        exact = samples.double()
        mean, std = exact.mean(0), exact.std(0, correction=0)
        constant = samples.amax(0) == samples.amin(0)
        return mean, torch.where(constant, 1.0, std)
    channels = samples.unbind(1) if samples.dim() > 3 else (samples,)
    mean, std = (_of_pixels if samples.dtype == torch.uint8 else _of_numbers)(channels)
    shape = (-1, *[1] * (samples.dim() - 2))
    return mean.view(shape), std.view(shape)


def _of_rows(rows: Tensor) -> tuple[Tensor, Tensor]:
    """Return both for each column, some rows at a time: only these are copied in double precision."""
    pieces = rows.split(max(1, _PIECE // rows.shape[1]))
    mean, squares = torch.zeros(2, rows.shape[1], dtype=torch.float64)
    for piece in pieces:
        mean += piece.double().sum(0)
    mean /= len(rows)  # of a constant it is exact, for float32 leaves 29 bits to spare
    for piece in pieces:
        squares += piece.to(torch.float64, copy=True).sub_(mean).square_().sum(0)
    return mean, torch.where(squares == 0, 1.0, (squares / len(rows)).sqrt())


def _of_pixels(channels: tuple[Tensor, ...]) -> tuple[Tensor, Tensor]:
    """Return both from a histogram of the 256 values: exact, and without a copy of all pixels in floating point."""
    counts = torch.stack([torch.bincount(channel.flatten(), minlength=256) for channel in channels]).double()
    values, total = torch.arange(256.0, dtype=torch.float64), counts.sum(1, keepdim=True)
    mean = (counts * values).sum(1, keepdim=True) / total
    variance = (counts * (values - mean).square()).sum(1, keepdim=True) / total
    return mean, torch.where(variance == 0, 1.0, variance.sqrt())


def _of_numbers(channels: tuple[Tensor, ...]) -> tuple[Tensor, Tensor]:
    """Return both, a channel at a time: only one is copied in double precision."""
    found = []
    for channel in channels:
        std, mean = torch.std_mean(channel.double(), correction=0)
        found.append((mean, torch.where(channel.amax() == channel.amin(), 1.0, std)))
    mean, std = torch.tensor(found, dtype=torch.float64).T
    return mean, std
