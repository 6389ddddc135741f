"""An estimate of a model's size as a polynomial in the widths of its coupled sets.

The polynomial only plans the cuts. It cannot know latency, products of activations, or what methods add to a model, so
the last cut is measured on a copy as it would be exported.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from structlearn.structure import Structure
from structlearn.structure.residual_blocks import is_inside

type Widths = NDArray[np.int64]
"""The number of units in each coupled set, [sets]."""


def widths_of(structure: Structure) -> Widths:
    """Return the current widths."""
    return np.array(list(structure.widths.values()))


class Term(NamedTuple):
    """A part of the cost that is proportional to the size of one tensor."""

    tensor: str
    cost: float
    """The cost at the tensor's current size."""
    outputs_only: bool = False
    """Whether it does not depend on the number of the layer's inputs, as the size of its activations does not."""


class CostModel:
    """The cost of a model for any widths: a constant, plus terms that shrink with the axes of their tensors.

    It is exact for parameters, and for the FLOPs of linear, convolutional and recurrent layers.

    Args:
        structure: The model's structure, at the size for which the terms are given.
        terms: The terms.
        constant: The cost that no width changes.
        overhead: The cost of each set that has any unit left, such as the time to call its layers.
    """

    def __init__(
        self, structure: Structure, terms: Sequence[Term], constant: float = 0.0, overhead: float = 0.0
    ) -> None:
        self._overhead = overhead
        widths = widths_of(structure)
        set_of_unit = np.repeat(np.arange(len(widths)), widths)
        shares: dict[str, list[tuple[bool, NDArray[np.float64]]]] = {}
        for axis in structure.axes:
            entries = np.bincount(set_of_unit[axis.units[axis.units >= 0]], minlength=len(widths))
            shares.setdefault(axis.tensor, []).append(
                (axis.role == "in", entries / np.maximum(1, widths) / len(axis.units))
            )
        rows = [
            [share for is_input, share in shares.get(term.tensor, ()) if not (is_input and term.outputs_only)]
            for term in terms
        ]
        self._shares = np.zeros((len(terms), max(map(len, rows), default=0), len(widths)))
        """[terms, axes, sets]: the fraction of an axis that one unit of a set takes."""
        for number, row in enumerate(rows):
            self._shares[number, : len(row)] = np.reshape(row, (len(row), len(widths)))
        self._costs, self._constant, self._widths = np.array([term.cost for term in terms]), constant, widths
        index = {name: number for number, name in enumerate(structure.widths)}
        blocks = [
            next((index[block.sets[0]] for name, block in structure.blocks.items() if is_inside(term.tensor, name)), -1)
            for term in terms
        ]
        self._blocks = np.array(blocks, np.int64)
        """For each term, a set of its block, whose width is 0 once that is removed; -1 if it is in none."""

    def __call__(self, widths: Widths) -> float:
        """Return the cost with these widths."""
        terms = self._remaining_costs(widths) @ self._lengths(widths).prod(1)
        return float(self._constant + terms + self._overhead * np.count_nonzero(widths))

    def changes(self, widths: Widths, others: Widths) -> NDArray[np.float64]:
        """Return, for each set, the change of the cost if it alone had its width from `others`, which is not 0."""
        lengths = self._lengths(widths)
        changed = lengths[..., None] + self._shares * (others - widths)
        changes: NDArray[np.float64] = self._remaining_costs(widths) @ (changed.prod(1) - lengths.prod(1)[:, None])
        return changes

    def _remaining_costs(self, widths: Widths) -> NDArray[np.float64]:
        """Return the terms' costs, with 0 for all of a removed block, whether its sets have axes in them or not."""
        return np.where((self._blocks < 0) | (widths[self._blocks] > 0), self._costs, 0.0)

    def _lengths(self, widths: Widths) -> NDArray[np.float64]:
        """Return the length of each axis relative to its initial length, [terms, axes]."""
        lengths: NDArray[np.float64] = 1 + self._shares @ (widths - self._widths)
        return lengths
