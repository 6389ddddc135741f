"""Slices of the loss landscape of any network.

- :func:`random_plane` goes through one network, in two directions that are scaled unit by unit (Li 2018).
- :func:`line` goes through two networks, and :func:`plane` through three.
- :func:`bent_path` connects two networks by a path whose middle point is trained to low loss (Garipov 2018).
- :func:`measure` computes the loss on a grid of any of them.
"""

from structlearn.landscape.loss_surface import Surface, measure
from structlearn.landscape.mode_connectivity import Bend, bent_path
from structlearn.landscape.random_directions import random_direction
from structlearn.landscape.slices import Slice, line, plane, random_plane

__all__ = ["Bend", "Slice", "Surface", "bent_path", "line", "measure", "plane", "random_direction", "random_plane"]
