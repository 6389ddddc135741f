"""Input scaling by numbers that the configuration gives."""

import torch
from torch import Tensor

from structlearn.hpc.config.normalization import MeanStd, channel_problems
from structlearn.hpc.errors import ConfigError


def given_statistics(numbers: MeanStd, sample_shape: tuple[int, ...], white: float) -> tuple[Tensor, Tensor]:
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
