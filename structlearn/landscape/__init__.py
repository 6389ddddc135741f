"""Slices of the loss landscape of any network.

- :func:`random_plane` goes through one network, in two directions that are scaled unit by unit (Li 2018).
- :func:`line` goes through two networks, and :func:`plane` through three.
- :func:`bent_path` connects two networks by a path whose middle point is trained to low loss (Garipov 2018).
- :func:`measure` computes the loss on a grid of any of them.

Weights, buffers, modes and gradients stay as they were. Only :meth:`Slice.move` changes the network. It interpolates
BatchNorm statistics, so recompute them with ``torch.optim.swa_utils.update_bn`` before you use the moved network.

Example:
    >>> import torch
    >>> from torch import nn
    >>> from structlearn import landscape
    >>> first, second = (nn.Sequential(nn.Linear(4, 16), nn.ReLU(), nn.Linear(16, 3)) for _ in range(2))
    >>> batches = [(torch.randn(64, 4), torch.randint(3, (64,)))]  # or a DataLoader
    >>> tuple(landscape.measure(landscape.random_plane(first), batches, points=11).loss.shape)
    (11, 11)
    >>> path = landscape.bent_path(first, second, batches, steps=50)
    >>> straight, bent = landscape.measure(path, batches).loss.T
    >>> bool(bent[20] < straight[20])
    True
    >>> path.move(0.5, 1.0)  # `first` is now the network in the middle of the path
"""

from structlearn.landscape.loss_surface import Surface, measure
from structlearn.landscape.mode_connectivity import Bend, bent_path
from structlearn.landscape.slices import Slice, line, plane, random_direction, random_plane

__all__ = ["Bend", "Slice", "Surface", "bent_path", "line", "measure", "plane", "random_direction", "random_plane"]
