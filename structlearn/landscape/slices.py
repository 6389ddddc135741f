"""Slices of the space of a network's weights: lines or planes.

A slice goes through several networks, whose parameters and buffers are compared by name, or follows random directions.
In these, each unit's part is as long as that unit's weights (filter normalization, Li 2018).
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from math import sqrt
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn

from structlearn.arguments.checks import check_count, check_positive
from structlearn.inspection.unit_table import NORM_LAYERS, build_unit_table
from structlearn.torch_utils.seeding import make_generator
from structlearn.torch_utils.spectral_norm import spectral_norms
from structlearn.torch_utils.train_eval_modes import eval_modules

Axis = np.ndarray[Any, np.dtype[np.float64]]
Point = tuple[float, ...]

MIN_PLANE_HEIGHT: Final = 1e-3
"""Least distance of a third network from the line through two, relative to their distance, to span a plane."""

Weights = dict[str, Tensor]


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


def random_direction(network: nn.Module, seed: int = 0, number: int = 0) -> Weights:
    """Return a Gaussian direction for the weights of a network, by their names; the same on every device.

    Units are those of :mod:`structlearn.inspection.unit_table`, in each tensor apart. Biases and the parameters of
    normalizations have no entry. Weights that are exactly 0 get 0, so that a sparse network stays as sparse.

    Args:
        network: Any module; it is not changed.
        seed: Seed of the draws.
        number: Which of the seed's directions.

    Raises:
        ValueError: the network has no weights, or some that are not finite.
    """
    index = build_unit_table(network).index
    direction: Weights = {}
    for name, weight in network.named_parameters():
        layer, _, key = name.rpartition(".")
        moves = weight.is_floating_point() and weight.dim() > 1 and weight.numel() and "bias" not in key
        if moves and not isinstance(network.get_submodule(layer), NORM_LAYERS):
            if not weight.isfinite().all():
                raise ValueError(f"{name} is not finite; take a network that has not diverged")
            rng = make_generator(seed, "landscape", 0, number, len(direction))
            direction[name] = _draw_direction(weight.detach(), index[name], rng)
    if not direction:
        raise ValueError("the network has no weights with two axes or more; give one with a linear layer, say")
    return direction


def _draw_direction(weight: Tensor, index: Tensor, rng: np.random.Generator) -> Tensor:
    """Return one tensor's direction. The sums are numpy's: those of torch depend on the device and its threads."""
    values = weight.to("cpu", torch.float64).contiguous().numpy()
    drawn = rng.standard_normal(values.shape) * (values != 0)
    unit = (index - index.min()).numpy()
    within = tuple(axis for axis, size in enumerate(unit.shape) if size == 1)
    wanted, found = (np.bincount(unit.ravel(), np.square(each).sum(within).ravel()) for each in (values, drawn))
    drawn *= np.sqrt(np.divide(wanted, found, out=np.zeros_like(found), where=found > 0))[unit]
    return torch.empty_like(weight).copy_(torch.from_numpy(drawn))


def detached_tensors(network: nn.Module) -> Weights:
    """Return the parameters and buffers of a network, without copies and without gradients; shared ones once."""
    return {name: each.detach() for name, each in (*network.named_parameters(), *network.named_buffers())}


def differing_tensors(networks: Sequence[nn.Module]) -> list[Weights]:
    """Return copies of the float and complex tensors that differ between the networks, on the first one's device.

    Raises:
        ValueError: the networks have different tensors or shapes, or two of them have equal parameters.
    """
    first, *others = map(detached_tensors, networks)
    for number, other in enumerate(others, 2):
        for name in (*first, *other):
            ours, theirs = (str(tuple(each[name].shape)) if name in each else "missing" for each in (first, other))
            if ours != theirs:
                raise ValueError(
                    f"the networks do not fit each other: {name} is {ours} in network 1 and {theirs} in network "
                    f"{number}; take networks with the same layers, of the same sizes"
                )
    floats = [name for name, values in first.items() if values.is_floating_point() or values.is_complex()]
    copies = [{name: each[name].to(first[name], copy=True) for name in floats} for each in (first, *others)]
    parameters = [name for name, _ in networks[0].named_parameters() if name in copies[0]]
    for number, each in enumerate(copies):
        if broken := [name for name in parameters if not each[name].isfinite().all()]:
            raise ValueError(f"{broken[0]} of network {number + 1} is not finite; take a network that has not diverged")
        for before in range(number):
            if all(torch.equal(each[name], copies[before][name]) for name in parameters):
                raise ValueError(f"networks {before + 1} and {number + 1} have the same weights; take different ones")
    names = [name for name in floats if not all(torch.equal(each[name], copies[0][name]) for each in copies[1:])]
    return [{name: each[name] for name in names} for each in copies]
