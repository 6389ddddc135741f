"""Tell from the shape of a sample whether it is an image whose channels must be moved to the front."""

from collections.abc import Sequence
from typing import Final

from structlearn.hpc.config.sections.data_common import MoveChannels

MAX_COLOR_CHANNELS: Final = 4


def channels_first_shape(shape: Sequence[int]) -> tuple[int, ...]:
    """Return the shape of a sample after the move: (H, W, C) becomes (C, H, W), and (H, W) becomes (1, H, W)."""
    return (1, *shape) if len(shape) == 2 else (shape[-1], *shape[:-1])


def has_channels_last(shape: Sequence[int]) -> bool:
    """Return whether a sample is evidently (H, W, C): it ends in a few channels, or begins with a square."""
    if len(shape) != 3:
        return False
    first, middle, last = shape
    return first > MAX_COLOR_CHANNELS and middle != last and (last <= MAX_COLOR_CHANNELS or first == middle)


def may_have_channels_last(shape: Sequence[int]) -> bool:
    """Return whether (H, W, C) is a plausible reading of a sample, as for (3, 32, 3) or (48, 64, 13)."""
    return len(shape) == 3 and (shape[2] in {1, 3} or shape[2] < min(shape[:2]))


def moves_channels(shape: Sequence[int], setting: MoveChannels) -> bool:
    """Return whether a run with this ``data.move_channels`` moves the channels of samples of a shape."""
    if setting == "auto":
        return len(shape) == 2 or has_channels_last(shape)
    return bool(setting) and len(shape) > 1
