"""Means and standard deviations for standardizing inputs and regression targets: measured or configured."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final, Self

import torch
from torch import Tensor

from structlearn.hpc.config.sections.data_common import ChannelAxis, MeanStd, channel_problems
from structlearn.hpc.data.reading.lazy_rows import LazyRows, Rows, row_blocks
from structlearn.hpc.runtime.errors import ConfigError

_BLOCK_VALUES: Final = 1 << 16  # numbers that fit into a CPU's cache


@dataclass(frozen=True, eq=False)
class TargetScaler:
    """Standardize regression targets with the mean and standard deviation of the training targets.

    Attributes:
        mean: float64, broadcastable to one sample's target: see :func:`exact_mean_std`.
        std: float64, of the same shape; at most 1 for a constant target.
    """

    mean: Tensor
    std: Tensor

    @classmethod
    def fit(cls, targets: Rows, axis: ChannelAxis = None) -> Self:
        """Fit a scaler to training targets, (N, ...), with their fields on an axis. Missing ones (nan) do not count."""
        mean, std = exact_mean_std(targets, axis)
        is_special = mean.isnan() | (std == 1)
        if not is_special.any():
            return cls(mean, std)
        known_mean, known_std = (each.view_as(mean) for each in _known_mean_std(targets, axis))
        return cls(known_mean.where(is_special, mean), known_std.where(is_special, std))

    def to(self, device: torch.device) -> TargetScaler:
        """Return the scaler on a device."""
        return TargetScaler(self.mean.to(device), self.std.to(device))

    def apply(self, targets: Tensor, dtype: torch.dtype = torch.float32) -> Tensor:
        """Return standardized targets.

        The mean is subtracted in float64: for a year or a timestamp, float32 would lose the digits that matter.
        """
        return ((targets.double() - self.mean) / self.std).to(dtype)

    def restore(self, values: Tensor) -> Tensor:
        """Return standardized values in their original units, in float64."""
        return values.double() * self.std + self.mean

    def restore_targets(self, targets: Tensor) -> Tensor:
        """Undo :meth:`apply`. A zero becomes exactly 0 again, or a relative error would divide by its rounding."""
        return self.restore(targets).masked_fill(targets == (-self.mean / self.std).to(targets.dtype), 0.0)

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


def field_dim(dims: int, axis: ChannelAxis) -> int | None:
    """Return the dimension that has the fields in a batch of so many; None if a sample is one field.

    Raises:
        ConfigError: a sample lacks the axis.
    """
    rank = dims - 1
    if axis == "none" or rank == 0 or (axis is None and rank == 2):
        return None
    if not isinstance(axis, int) or rank == 1:
        return 1
    if not -rank <= axis < rank:
        raise ConfigError(
            f"data.channel_axis: got {axis}, but a sample has {rank} axes; give a number from {-rank} to {rank - 1}"
        )
    return 1 + axis % rank


def _pooled_dims(dims: int, axis: ChannelAxis) -> list[int]:
    """Return the dimensions of a batch over which statistics are taken."""
    return [dim for dim in range(dims) if dim != field_dim(dims, axis)]


def _statistics_shape(sample_shape: Sequence[int], axis: ChannelAxis) -> tuple[int, ...]:
    """Return the shape of the statistics. It begins at a declared axis, which shows what layer can take them in."""
    dim = field_dim(len(sample_shape) + 1, axis)
    if dim is None:
        return (1,) * (max(1, len(sample_shape)) if axis is None else 1)
    return sample_shape[dim - 1], *[1] * (len(sample_shape) - dim)


def mean_std(inputs: Rows, axis: ChannelAxis = None) -> tuple[Tensor, Tensor]:
    """Return the mean and standard deviation of inputs as :func:`exact_mean_std` does, but in float32."""
    if isinstance(inputs, Tensor) and inputs.dim() == 2 and inputs.numel() > _BLOCK_VALUES:
        mean, std = _blockwise_mean_std(inputs, axis)
    else:
        mean, std = exact_mean_std(inputs, axis)
    return mean.float(), std.float()


def exact_mean_std(samples: Rows, axis: ChannelAxis = None) -> tuple[Tensor, Tensor]:
    """Return mean and standard deviation in float64, broadcastable to one sample. A constant has the deviation 1.

    Args:
        samples: (N, ...).
        axis: that of a sample's fields, each of which gets its own statistics. With None they are per column for
            (N, F), as (F,); over all values for (N, A, B), as (1, 1); and else per channel, as (C, 1, 1) for images.
    """
    if isinstance(samples, LazyRows) or axis is not None:
        return _blockwise_mean_std(samples, axis)
    if samples.dim() == 2:
        exact = samples.double()
        mean, std = exact.mean(0), exact.std(0, correction=0)
        constant = samples.amax(0) == samples.amin(0)
        return mean, torch.where(constant, 1.0, std)
    channels = samples.unbind(1) if samples.dim() > 3 else (samples,)
    mean, std = (_uint8_mean_std if samples.dtype == torch.uint8 else _channel_mean_std)(channels)
    shape = (-1, *[1] * (samples.dim() - 2))
    return mean.view(shape), std.view(shape)


def _blockwise_mean_std(rows: Rows, axis: ChannelAxis) -> tuple[Tensor, Tensor]:
    """Compute the statistics of :func:`exact_mean_std` in blocks of rows, so that only one is copied to float64."""
    axes, shape = _pooled_dims(rows.ndim, axis), _statistics_shape(rows.shape[1:], axis)
    count, first = math.prod(rows.shape[dim] for dim in axes), rows[:1].amax(axes, keepdim=True)
    mean, squares = first.new_zeros((2, *first.shape), dtype=torch.float64)
    varies = torch.zeros_like(first, dtype=torch.bool)
    for block in row_blocks(rows, _BLOCK_VALUES):
        mean += block.double().sum(axes, keepdim=True)
        if not varies.all():
            varies |= (block != first).any(axes, keepdim=True)
    mean /= count
    for block in row_blocks(rows, _BLOCK_VALUES):
        squares += block.to(torch.float64, copy=True).sub_(mean).square_().sum(axes, keepdim=True)
    return mean.view(shape), torch.where(varies, (squares / count).sqrt(), 1.0).view(shape)


def _known_mean_std(targets: Rows, axis: ChannelAxis) -> tuple[Tensor, Tensor]:
    """Return the statistics of each field's targets that are not missing, (fields,).

    A model's error in a constant target is multiplied by its deviation. So that is no larger than the constant or, if
    this is 0, than the deviation of any other target.
    """
    dim = field_dim(targets.ndim, axis)

    def blocks() -> Iterator[Tensor]:
        for block in row_blocks(targets, _BLOCK_VALUES):
            fields = block[None] if dim is None else block.movedim(dim, 0)
            yield fields.double().flatten(1)

    count, total, squares = torch.zeros(3, len(next(blocks())), dtype=torch.float64, device="cpu")
    lowest, highest = torch.full_like(total, math.inf), torch.full_like(total, -math.inf)
    for block in blocks():
        count += (~block.isnan()).sum(1)
        total += block.nansum(1)
        lowest = lowest.minimum(block.nan_to_num(math.inf).amin(1))
        highest = highest.maximum(block.nan_to_num(-math.inf).amax(1))
    mean, varies = torch.where(lowest == highest, lowest, total / count.clamp(min=1)), lowest < highest
    for block in blocks():
        squares += (block - mean[:, None]).square().nansum(1)
    std = (squares / count).sqrt()
    size = mean.abs().where(mean != 0, std.where(varies, 1.0).min())
    return mean, std.where(varies, size.clamp(max=1))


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


def configured_mean_std(
    numbers: MeanStd, sample_shape: tuple[int, ...], white: float, axis: ChannelAxis = None
) -> tuple[Tensor, Tensor]:
    """Convert a configured mean and standard deviation to the units and shape of measured ones.

    Args:
        numbers: the value of ``data.normalize``.
        sample_shape: the shape of one sample.
        white: the stored value of a white pixel; 1 for samples that are not pixels.
        axis: as for :func:`exact_mean_std`.

    Raises:
        ConfigError: the numbers do not fit the channels.
    """
    shape = _statistics_shape(sample_shape, axis)
    channels = shape[0]
    if problems := list(channel_problems(numbers, channels, pixels=white > 1)):
        raise ConfigError(problems)
    unit = 1.0 if numbers.above_one else white
    mean, std = (torch.tensor(each, dtype=torch.float64) * unit for each in (numbers.mean, numbers.std))
    return mean.expand(channels).reshape(shape).float(), std.expand(channels).reshape(shape).float()
