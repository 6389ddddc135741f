"""A size budget for one model: it turns the importance of units into plans that meet the budget."""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING, Final

import numpy as np

from structlearn.budget.allocation import TOLERANCE, Allocation
from structlearn.budget.latency import Latency
from structlearn.budget.measures import Flops, Measure, Parameters
from structlearn.sizes import Size, format_size
from structlearn.structure import Plan
from structlearn.torch_utils.model_copy import copy_model

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from torch import Tensor

    from structlearn.budget.cost_model import Widths
    from structlearn.structure import Structure
    from structlearn.torch_utils.example_inputs import Example

MAX_TRIALS: Final = 8
"""The number of pruned copies that the last cut measures at most. It takes one if the estimate is exact."""


class SizeLimit:
    """One or more sizes to which a model is pruned, one after another.

    Args:
        structure: The structure of the uncut model.
        example: A batch on the model's device, or a tuple or dict of its arguments.
        sizes: The sizes, all of one measure, from the largest to the smallest.
        multiple: Widths are multiples of this; None: see :class:`~structlearn.budget.allocation.Allocation`.
        batch_size: The batch size at which latency is measured; None: that of the example.

    Attributes:
        limits: The sizes in the measure's unit.

    Raises:
        ValueError: the sizes do not fall, or the model cannot be made that small.
    """

    def __init__(
        self,
        structure: Structure,
        example: Example,
        sizes: Sequence[Size],
        *,
        multiple: int | None = None,
        batch_size: int | None = None,
    ) -> None:
        self.structure, self.sizes, self._multiple = structure, list(sizes), multiple
        last = sizes[-1]
        self.measure: Measure
        if last.measure == "latency":
            self.measure = Latency(structure, example, batch_size, relative=last.relative)
        else:
            self.measure = Flops(structure, example) if last.measure == "flops" else Parameters(structure)
        self.limits = [each.value * (self.measure.full if each.relative else 1) for each in sizes]
        if any(later >= earlier for earlier, later in pairwise(self.limits)):
            raise ValueError(f"the sizes are {'; '.join(map(self.describe, self.limits))}; give them in falling order")
        smallest = self._size_after(self._smallest_plan())
        if smallest > self.limits[-1]:
            units = "one unit" if (multiple or 1) == 1 else f"{multiple} units"
            raise ValueError(
                f"{last.measure}: {last} cannot be reached: with {units} left in every layer that can be pruned, the "
                f"model has {self.describe(smallest)}; give a budget above that"
            )

    def describe(self, amount: float) -> str:
        """Return a size with its unit, and as a fraction of the uncut model."""
        return f"{format_size(self.sizes[0].measure, amount)}, {amount / self.measure.full:.3g} of the uncut model"

    def plan(self, importance: Mapping[str, Tensor], limit: float, cuts_left: int = 1) -> Plan:
        """Return the next cut on the way to a limit. Each cut divides the size by about the same factor.

        Args:
            importance: For each set, a non-negative number for each unit, comparable across sets.
            limit: One of :attr:`limits`.
            cuts_left: The number of cuts that remain, including this one. The last one meets the limit.
        """
        scores = {name: importance[name].detach().double().cpu().numpy() for name in self.structure.widths}
        orders = {name: np.argsort(-each, kind="stable") for name, each in scores.items()}
        allocation = Allocation(self.measure.estimate, [scores[name][orders[name]] for name in scores], self._multiple)

        def plan_of(widths: Widths) -> Plan:
            pairs = zip(orders.items(), widths, strict=True)
            return Plan(
                {name: tuple(sorted(order[:width].tolist())) for (name, order), width in pairs if width < len(order)}
            )

        estimated = self.measure.estimate(np.array(list(self.structure.widths.values())))
        ratio = limit * (1 - self.measure.margin) / self.measure.current(self.structure)
        if cuts_left > 1:
            return plan_of(allocation.approach(estimated * ratio ** (1 / cuts_left)))
        # The estimate may be off, so bisect its limit until a pruned copy is measured within the tolerance.
        low, guess, high = 0.0, estimated * ratio, estimated
        best = plan_of(allocation.fit(low))
        for _ in range(MAX_TRIALS):
            plan = plan_of(allocation.fit(guess))
            size = self._size_after(plan)
            if size > limit * (1 - self.measure.margin):
                high = min(guess, high)
            elif not plan or size >= (1 - TOLERANCE) * limit:
                return plan
            else:
                best, low = plan, guess
            guess = (low + high) / 2 if low else high * 0.8
        return best

    def _smallest_plan(self) -> Plan:
        return Plan(
            {name: tuple(range(min(size, self._multiple or 1))) for name, size in self.structure.widths.items()}
        )

    def _size_after(self, plan: Plan) -> float:
        """Measure a copy of the model that is pruned as planned."""
        trial = self.structure.of(copy_model(self.structure.model))
        trial.apply(plan)
        return self.measure.size(trial.model)
