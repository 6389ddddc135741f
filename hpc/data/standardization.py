"""Means and standard deviations for standardizing inputs and regression targets: measured or configured."""

import math
from dataclasses import dataclass
from typing import Any, Final, Self

import torch
from torch import Tensor

from structlearn.hpc.config.sections.data_common import MeanStd, channel_problems
from structlearn.hpc.data.reading.lazy_rows import LazyRows, Rows, row_blocks
from structlearn.hpc.runtime.errors import ConfigError

_BLOCK_VALUES: Final = 1 << 16  # numbers that fit into a CPU's cache


@dataclass(frozen=True, eq=False)
class TargetScaler:
    """Standardize regression targets with the mean and standard deviation of the training targets.

    Attributes:
        mean: float64, broadcastable to one sample's target: see :func:`exact_mean_std`.
        std: float64, of the same shape; 1 for a constant target.
    """

    mean: Tensor
    std: Tensor

    @classmethod
    def fit(cls, targets: Rows) -> Self:
        """Fit a scaler to training targets, (N, ...)."""
        return cls(*exact_mean_std(targets))

    def to(self, device: torch.device) -> TargetScaler:
        """Return the scaler on a device."""
        return TargetScaler(self.mean.to(device), self.std.to(device))

    def apply(self, targets: Tensor, dtype: torch.dtype = torch.float32) -> Tensor:
        """Return standardized targets.

        The mean is subtracted in float64: for a year or a timestamp, float32 would lose the digits that matter.
        """
        return ((targets.double() - self.mean) / self.std).to(dtype)

    def to_dict(self) -> dict[str, Any]:
        """Return mean and standard deviation as JSON-compatible values."""
        return {"mean": self.mean.tolist(), "std": self.std.tolist()}


def loss_targets(
    targets: Tensor, scaler: TargetScaler | None = None, dtype: torch.dtype | None = torch.float32
) -> Tensor:
    """Return targets as the loss takes them: classes unchanged, numbers standardized by the scaler and of a type.

    Without a type, they are returned as they are.
    """
    if dtype is None:
        return targets
    if scaler is not None:
        return scaler.apply(targets, dtype)
    return targets.to(dtype) if targets.is_floating_point() else targets


def mean_std(inputs: Rows) -> tuple[Tensor, Tensor]:
    """Return the mean and standard deviation of inputs as :func:`exact_mean_std` does, but in float32."""
    if isinstance(inputs, Tensor) and inputs.dim() == 2 and inputs.numel() > _BLOCK_VALUES:
        mean, std = _blockwise_mean_std(inputs)
    else:
        mean, std = exact_mean_std(inputs)
    return mean.float(), std.float()


def exact_mean_std(samples: Rows) -> tuple[Tensor, Tensor]:
    """Return mean and standard deviation in float64, broadcastable to one sample. A constant has the deviation 1.

    Args:
        samples: for (N, F), the statistics are per column, (F,); for (N, A, B) over all values, (1, 1); with more axes,
            such as (N, C, H, W), per channel, (C, 1, 1).
    """
    if isinstance(samples, LazyRows):
        return _blockwise_mean_std(samples)
    if samples.dim() == 2:
        exact = samples.double()
        mean, std = exact.mean(0), exact.std(0, correction=0)
        constant = samples.amax(0) == samples.amin(0)
        return mean, torch.where(constant, 1.0, std)
    channels = samples.unbind(1) if samples.dim() > 3 else (samples,)
    mean, std = (_uint8_mean_std if samples.dtype == torch.uint8 else _channel_mean_std)(channels)
    shape = (-1, *[1] * (samples.dim() - 2))
    return mean.view(shape), std.view(shape)


def _blockwise_mean_std(rows: Rows) -> tuple[Tensor, Tensor]:
    """Compute the statistics of :func:`exact_mean_std` in blocks of rows, so that only one is copied to float64."""
    axes = [axis for axis in range(rows.ndim) if axis != 1 or rows.ndim == 3]
    count, first = math.prod(rows.shape[axis] for axis in axes), rows[:1].amax(axes, keepdim=True)
    mean, squares = first.new_zeros((2, *first.shape), dtype=torch.float64)
    varies = torch.zeros_like(first, dtype=torch.bool)
    for block in row_blocks(rows, _BLOCK_VALUES):
        mean += block.double().sum(axes, keepdim=True)
        if not varies.all():
            varies |= (block != first).any(axes, keepdim=True)
    mean /= count
    for block in row_blocks(rows, _BLOCK_VALUES):
        squares += block.to(torch.float64, copy=True).sub_(mean).square_().sum(axes, keepdim=True)
    return mean[0], torch.where(varies, (squares / count).sqrt(), 1.0)[0]


def _uint8_mean_std(channels: tuple[Tensor, ...]) -> tuple[Tensor, Tensor]:
    """Compute per-channel statistics from a histogram, which is exact and needs no floating-point copy."""
    counts = torch.stack([torch.bincount(channel.flatten(), minlength=256) for channel in channels]).double()
    values, total = torch.arange(256.0, dtype=torch.float64), counts.sum(1, keepdim=True)
    mean = (counts * values).sum(1, keepdim=True) / total
    variance = (counts * (values - mean).square()).sum(1, keepdim=True) / total
    return mean, torch.where(variance == 0, 1.0, variance.sqrt())


def _channel_mean_std(channels: tuple[Tensor, ...]) -> tuple[Tensor, Tensor]:
    """Compute per-channel statistics one channel at a time, so that only one is copied to float64."""
    found = []
    for channel in channels:
        std, mean = torch.std_mean(channel.double(), correction=0)
        found.append((mean, torch.where(channel.amax() == channel.amin(), 1.0, std)))
    mean, std = torch.tensor(found, dtype=torch.float64).T
    return mean, std


def configured_mean_std(numbers: MeanStd, sample_shape: tuple[int, ...], white: float) -> tuple[Tensor, Tensor]:
    """Convert a configured mean and standard deviation to the units and shape of measured ones.

    Args:
        numbers: the value of ``data.normalize``.
        sample_shape: columns (F,); two axes, which share one statistic; or more axes with channels first.
        white: the stored value of a white pixel; 1 for samples that are not pixels.

    Raises:
        ConfigError: the numbers do not fit the channels.
    """
    channels = 1 if len(sample_shape) in {0, 2} else sample_shape[0]
    if problems := list(channel_problems(numbers, channels, pixels=white > 1)):
        raise ConfigError(problems)
    unit = 1.0 if numbers.above_one else white
    shape = (channels, *[1] * (len(sample_shape) - 1))
    mean, std = (torch.tensor(each, dtype=torch.float64) * unit for each in (numbers.mean, numbers.std))
    return mean.expand(channels).reshape(shape).float(), std.expand(channels).reshape(shape).float()
