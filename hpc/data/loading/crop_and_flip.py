"""Random crops and horizontal flips of in-memory images, applied to a whole batch on its device.

``draw_crops_and_flips`` draws the parameters of a whole epoch on the host, from the run's seeded generators.
``crop_and_flip`` applies them on the device without a loop over samples. The augmentation is therefore the same on
every device, and a training step draws no random numbers.
"""

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor
from torch.nn.functional import pad as pad_with


def draw_crops_and_flips(samples: int, pad: int, flip: bool, generator: np.random.Generator) -> npt.NDArray[np.int64]:
    """Draw augmentation parameters, int64 (samples, 3): the crop's row and column (0 to 2 * pad), and 1 to flip."""
    changes = np.zeros((samples, 3), np.int64)
    if pad:
        changes[:, :2] = generator.integers(0, 2 * pad, size=(samples, 2), endpoint=True)
    if flip:
        changes[:, 2] = generator.integers(0, 2, size=samples)
    return changes


def crop_and_flip(images: Tensor, pad: int, changes: Tensor) -> Tensor:
    """Zero-pad each image, crop it to its original size at its own offset, and optionally flip it horizontally.

    Args:
        images: (N, C, H, W) of any dtype.
        pad: rows and columns of zeros added on each side.
        changes: (N, 3), from ``draw_crops_and_flips`` with the same ``pad``, on the device of ``images``.

    Returns:
        Images of the same shape and dtype.
    """
    count, channels, height, width = images.shape
    padded = pad_with(images, (pad, pad, pad, pad))
    across = torch.arange(width, device=images.device)
    across = torch.where(changes[:, 2:] == 1, width - 1 - across, across)  # (N, W): mirrored after the crop
    down = torch.arange(height, device=images.device) + changes[:, :1]  # (N, H)
    columns = across + changes[:, 1:2]
    pixels = down[:, :, None] * (width + 2 * pad) + columns[:, None, :]  # (N, H, W): indices into a padded plane
    index = pixels.view(count, 1, -1).expand(count, channels, -1)
    return padded.flatten(2).gather(2, index).view(images.shape)
