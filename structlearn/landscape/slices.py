"""Lines and planes in the space of a network's weights."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import sqrt
from typing import TYPE_CHECKING, Any, Final

import numpy as np
import torch

from structlearn.arguments.checks import check_count, check_positive
from structlearn.landscape.named_tensors import detached_tensors, differing_tensors
from structlearn.landscape.random_directions import random_direction
from structlearn.torch_utils.spectral_norm import spectral_norms
from structlearn.torch_utils.train_eval_modes import eval_modules

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from torch import nn

    from structlearn.landscape.named_tensors import Weights

Axis = np.ndarray[Any, np.dtype[np.float64]]
Point = tuple[float, ...]

MIN_PLANE_HEIGHT: Final = 1e-3
"""Least distance of a third network from the line through two, relative to their distance, to span a plane."""


@dataclass(frozen=True, eq=False)
class Slice:
    """A line or a surface among the weights of a network: each point is a weighted sum of a few sets of tensors.

    Attributes:
        network: The module that is moved to the points.
        terms: The sets of tensors, by name. The network keeps those that they do not name.
        factors: Returns the factor of each term for a point's coordinates.
        marks: Coordinates of the networks that the slice was made of.
        points: Default number of points along an axis.
        margin: Default reach of a grid beyond the marks.
        rows: Fixed values of the second coordinate; empty: it is like the first, if there is one.
        keep_eval: Names of the modules that the user had put in evaluation mode when the slice was made.
    """

    network: nn.Module
    terms: Sequence[Weights]
    factors: Callable[..., Sequence[float]]
    marks: Sequence[Point]
    points: int
    margin: float
    rows: Sequence[float] = ()
    keep_eval: list[str] = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "keep_eval", eval_modules(self.network))

    def axes(self, points: int | None = None, margin: float | None = None) -> tuple[Axis, ...]:
        """Return the values of each coordinate in a grid around the marks; None stands for the slice's default.

        Raises:
            ValueError: there are fewer than two points, or the margin does not suit the slice.
        """
        points = check_count("points", self.points if points is None else points)
        if points < 2:
            raise ValueError(f"points must be at least 2, got {points}")
        margin = check_positive("margin", self.margin if margin is None else margin, zero=len(self.marks) > 1)
        if self.rows and margin:
            raise ValueError(f"a path ends at its two networks, so its margin must be 0, got {margin!r}")
        spans = [(min(values) - margin, max(values) + margin) for values in zip(*self.marks, strict=True)]
        axes = [np.linspace(*span, points).round(12) + 0.0 for span in spans]  # 0 and 1 exactly, and no -0
        return (axes[0], np.array(self.rows, dtype=np.float64)) if self.rows else tuple(axes)

    def move(self, *point: float) -> None:
        """Put the network at a point, and leave it there.

        Buffers are mixed only between the networks and not beyond them, where a variance could become negative. The
        vectors of spectral norm are fitted to the mixed weights.
        """
        factors = self.factors(*point)
        inside = np.maximum(factors, 0.0)
        inside = (inside / inside.sum()).tolist()
        tensors, buffers = detached_tensors(self.network), dict(self.network.named_buffers())
        for name in self.terms[0]:
            tensors[name].zero_()
            for term, factor in zip(self.terms, inside if name in buffers else factors, strict=True):
                if factor:
                    tensors[name].add_(term[name], alpha=factor)
        if np.count_nonzero(factors) > 1:  # at one of the networks themselves, its own vectors stay
            mixed = {buffers[name] for name in self.terms[0] if name in buffers}
            for norm in spectral_norms(self.network):
                if not mixed.isdisjoint(norm.vectors):
                    norm.refit()


def random_plane(network: nn.Module, seed: int = 0) -> Slice:
    """Return the plane w + x d + y e through a network's weights w, with two of :func:`random_direction`.

    At a distance of 1 along an axis, each unit has moved by the length of its weights.

    This makes networks comparable: multiplying one layer by 10 and dividing the next by 10 changes neither a ReLU
    network without biases nor its picture.
    """
    across, up = (random_direction(network, seed, number) for number in (0, 1))
    center = {name: values.clone() for name, values in detached_tensors(network).items() if name in across}
    return Slice(network, (center, across, up), lambda x, y: (1.0, x, y), [(0.0, 0.0)], points=51, margin=1.0)


def line(first: nn.Module, second: nn.Module) -> Slice:
    """Return the straight line with one network at 0 and another at 1. The first one's code computes all points.

    Raises:
        ValueError: the networks do not fit each other, or are equal.
    """
    return Slice(
        first, differing_tensors([first, second]), lambda x: (1 - x, x), [(0.0,), (1.0,)], points=41, margin=0.5
    )


def plane(first: nn.Module, second: nn.Module, third: nn.Module) -> Slice:
    """Return the plane through three networks, with the first at (0, 0) and the second at (1, 0).

    The axes are orthogonal and have one scale, so that distances in the plane are those between parameters.

    Raises:
        ValueError: the networks do not fit each other, or lie on one line.
    """
    terms = differing_tensors([first, second, third])
    products = np.zeros((2, 2))
    for name, _ in first.named_parameters():
        if name in terms[0]:
            real = (torch.view_as_real(term[name]) if term[name].is_complex() else term[name] for term in terms)
            origin, *others = (each.cpu().double().numpy().ravel() for each in real)
            sides = [each - origin for each in others]
            products += [[(a * b).sum() for a in sides] for b in sides]  # not BLAS, whose threads change the order
    along, square = (products[1] / products[0, 0]).tolist()
    height = sqrt(max(square - along**2, 0.0))
    if height < MIN_PLANE_HEIGHT:
        raise ValueError("the three networks lie on one line, so they span no plane; take the line through two")

    def factors(x: float, y: float) -> tuple[float, float, float]:
        last = y / height
        middle = x - last * along
        return 1 - middle - last, middle, last

    return Slice(first, terms, factors, [(0.0, 0.0), (1.0, 0.0), (along, height)], points=51, margin=0.25)
