"""A size budget for one model: it turns the importance of units into plans that meet the budget."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import pairwise
from math import floor, inf
from typing import Final

import numpy as np
from numpy.typing import NDArray
from torch import Tensor, nn

from structlearn.arguments.option_error import OptionError
from structlearn.arguments.sizes import Size, format_size
from structlearn.budget.allocation import TOLERANCE
from structlearn.budget.cost_model import CostModel, Term, Widths, widths_of
from structlearn.budget.latency import Latency
from structlearn.budget.measures import Flops, Measure, Parameters, PrunedCopy, flop_terms, parameter_terms
from structlearn.budget.shapes import Shapes, ShapeSearch
from structlearn.budget.size_report import unpruned_lines
from structlearn.interfaces.process_group import Collectives
from structlearn.interfaces.replicas import Replicas
from structlearn.structure import Plan, Structure
from structlearn.structure.unreached.protection import Evidence, by_priority, listed
from structlearn.torch_utils.example_inputs import Example, place_arguments, place_example
from structlearn.torch_utils.flop_count import FlopCounter, batch_size_of, flops_by_module, is_count_per_sample
from structlearn.torch_utils.model_copy import copy_model

type Importances = Sequence[NDArray[np.float64]]
"""For each set, the importance of its units in descending order."""
SHORTER_CUTS: Final = (1.0, 0.3, 0.1)
"""The fractions of its planned step that an earlier cut tries, until one stays above the limit."""
MAX_TRIALS: Final = 8
"""The number of pruned copies that the last cut measures at most. It takes one if the estimate is exact."""
MAX_STEPS: Final = 24
"""The steps of its search, which include those that arrive at widths that were measured before."""
POSSIBLE_SHARE: Final = 0.5
"""The fraction of a budget that may go to sets which an unreached layer only possibly depends on."""


class SizeLimit:
    """One or more sizes to which a model is pruned, one after another.

    Args:
        structure: The structure of the uncut model.
        example: A batch on the model's device, or a tuple or dict of its arguments.
        sizes: The sizes, all of one measure, from the largest to the smallest.
        multiple: Widths are multiples of this; None: see :class:`~structlearn.budget.allocation.Allocation`.
        batch_size: The batch size at which latency is measured; None: that of the example.
        pruned_copy: Makes the models that are measured, if the exported model differs from the one that is trained.
        uniform: Whether all layers keep one shape (:class:`~structlearn.budget.shapes.Shapes`).
        ranks: The ranks that create it together; by default those of torch.distributed.
        restore_uncut: Gives a copy of a model that was pruned before its first sizes. Fractions then refer to these.
        flop_counter: Returns the FLOPs of each module of a model, for an example.

    Attributes:
        limits: The sizes in the measure's unit.
        unpruned_parts: Indented lines on the largest parts that stay whole, to end a message with.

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
        pruned_copy: PrunedCopy | None = None,
        uniform: bool = False,
        ranks: Collectives | None = None,
        restore_uncut: Callable[[nn.Module], None] | None = None,
        flop_counter: FlopCounter | None = None,
    ) -> None:
        flop_counter = flop_counter or flops_by_module
        ranks = ranks or Replicas(structure.model)
        self.structure, self.sizes, self._multiple = structure, list(sizes), multiple
        last = sizes[-1]
        pruned_copy = pruned_copy or partial(_pruned_copy, structure, lazy=last.measure != "latency")
        self.measure: Measure
        if last.measure == "latency":
            relative = any(each.relative for each in sizes)
            self.measure = Latency(structure, pruned_copy, example, batch_size, relative=relative)
        elif last.measure == "flops":
            self.measure = Flops(structure, pruned_copy, _counted_example(structure, example), flop_counter)
        else:
            self.measure = Parameters(structure, pruned_copy)
        self._counted = "parameters" if last.measure == "parameters" else "FLOPs"
        self._terms = parameter_terms(structure.model), 0.0
        if last.measure != "parameters":
            self._terms = flop_terms(structure.model, _counted_example(structure, example), flop_counter)
        self._count_note = _count_note(structure, example, flop_counter, self._terms) if last.measure == "flops" else ""
        self.shapes = Shapes(structure, uniform=uniform)
        self.measure.full = self._agreed(self.measure.full, ranks)
        whole = self.measure.full
        self._was_pruned = restore_uncut is not None
        if restore_uncut is not None:
            uncut = pruned_copy(Plan())
            restore_uncut(uncut)
            whole = self._agreed(self.measure.size(uncut), ranks)
        self.limits = [each.value * (whole if each.relative else 1) for each in sizes]
        if any(later >= earlier for earlier, later in pairwise(self.limits)):
            raise ValueError(f"the sizes are {'; '.join(map(self.describe, self.limits))}; give them in falling order")
        self._smallest = smallest = self._protect_what_fits(ranks)
        lines = unpruned_lines(structure, *self._terms, self._counted)
        self.unpruned_parts = "".join(f"\n  {line}" for line in lines)
        if smallest > self.limits[-1]:
            units = "one unit" if (multiple or 1) == 1 else f"{multiple} units"
            units = "the fewest units that uniform allows" if uniform else units
            raise OptionError(
                last.measure,
                f"{last} cannot be reached: with {units} left in every layer that can be pruned, the "
                f"model has {self.describe(smallest)}; give a budget above that"
                f"{_declared_note(structure)}{_unreached_note(structure)}"
                f"{_batch_size_note(self.measure)}{self.unpruned_parts}",
            )

    def _agreed(self, size: float, ranks: Collectives) -> float:
        """Return rank 0's value of a latency. Counts are the same on all ranks."""
        if self.sizes[-1].measure != "latency":
            return size
        (agreed,) = ranks.broadcast_value([size])
        return float(agreed)

    def _smallest_size(self, ranks: Collectives) -> float:
        fewest = self.shapes.smallest(widths_of(self.structure), self._multiple)
        plan = Plan({name: tuple(range(width)) for name, width in zip(self.structure.widths, fewest, strict=True)})
        return self._agreed(self.measure.size_after(plan), ranks)

    def _protect_what_fits(self, ranks: Collectives) -> float:
        """Protect only the sets with which the last size can be reached, and return the smallest size that is left.

        A begun training may have cut the others. :meth:`check_other_uses` refuses a new one that would break the model.
        """
        structure, wanted = self.structure, by_priority(self.structure.protections)
        structure.protected = frozenset(wanted)
        smallest = self._smallest_size(ranks)
        if not wanted or smallest <= POSSIBLE_SHARE * self.limits[-1]:
            return smallest
        structure.protected = frozenset(name for name in wanted if wanted[name] == Evidence.DECLARED)
        smallest = self._smallest_size(ranks)
        for name, evidence in wanted.items():
            if evidence == Evidence.DECLARED:
                continue
            structure.protected |= {name}
            size = self._smallest_size(ranks)
            if size <= self.limits[-1] * (POSSIBLE_SHARE if evidence == Evidence.POSSIBLE else 1):
                smallest = size
            else:
                structure.protected -= {name}
        return smallest

    def check_other_uses(self) -> None:
        """Raise OptionError if the last size needs a cut of units that the model's code uses beyond the example."""
        structure, last = self.structure, self.sizes[-1]
        used = [protection for protection in structure.protections if protection.evidence >= Evidence.LIKELY]
        broken = [protection for protection in used if not structure.protected.issuperset(protection.names)]
        if broken:
            needed = listed(name for protection in broken for name in protection.names)
            raise OptionError(
                last.measure,
                f"{last} cannot be reached without a cut of {needed}, after which "
                f"{listed(protection.user for protection in broken)} would fail; give a larger budget"
                f"{_unreached_note(structure)}",
            )

    def describe(self, amount: float) -> str:
        """Return a size with its unit, and as a fraction of the uncut model."""
        return f"{format_size(self.sizes[0].measure, amount)}, {amount / self.measure.full:.3g} of the uncut model"

    def describe_reach(self) -> str:
        """Say how much of the uncut model can be removed, and why the largest other parts cannot."""
        is_timed, full = self.sizes[-1].measure == "latency", self.measure.full
        text = f"pruning can remove {_removed(self._smallest / full)} of the {'latency' if is_timed else self._counted}"
        if self.shapes.blocks and not is_timed:
            cost, widths = CostModel(self.structure, *self._terms), widths_of(self.structure)
            narrowest = widths.clip(max=self.shapes.multiples(self._multiple or 1))
            by_widths = _removed(cost(narrowest) / cost(widths))
            if by_widths != _removed(self._smallest / full):
                text += f" ({by_widths} without removing blocks)"
        text += f", and the budget needs {_removed(self.limits[-1] / full)}"
        return f"{text}{self._count_note}{self.unpruned_parts}"

    def no_cut_warning(self) -> str:
        """Say so if the uncut model meets every limit."""
        if self.limits[-1] < self.measure.full:
            return ""
        if self._was_pruned:
            return "the model has been pruned to this budget already, so nothing more is cut"
        return (
            f"the budget is {self.describe(self.limits[-1])}, so nothing is cut for it; give a fraction below 1, or a "
            f"smaller amount"
        )

    def plan(self, importance: Mapping[str, Tensor], limit: float, via: float | None = None) -> Plan:
        """Return the cut that meets a limit, or an earlier one on the way to it.

        Args:
            importance: For each set, a non-negative number for each unit, comparable across sets.
            limit: One of :attr:`limits`.
            via: For an earlier cut, the size that it approaches from above.
        """
        scores = {name: importance[name].detach().double().cpu() for name in self.structure.widths}
        ranked = [each.sort(descending=True).values.numpy() for each in scores.values()]
        plan_of = partial(keep_best, scores)
        estimate = self.measure.estimate
        aim = limit * (1 - 1.5 * self.measure.margin)  # the middle of the sizes that are accepted, if they vary
        estimated, size = estimate(widths_of(self.structure)), self.measure.rough_size_after(Plan())
        guess = estimated * aim / size
        if via is not None:
            allocation = ShapeSearch(self.shapes, estimate, ranked, self._multiple, self.measure.narrow_multiple)
            # No later cut can undo one that goes below the limit, after a wrong estimate or a disturbed measurement.
            for share in SHORTER_CUTS:
                widths = allocation.approach(estimated * (via / size) ** share, guess)
                if not (plan := plan_of(widths)) or self.measure.rough_size_after(plan) >= (1 - TOLERANCE) * limit:
                    return plan
            return Plan()
        return plan_of(self._search(ranked, lambda widths: self.measure.size_after(plan_of(widths)), limit, aim, guess))

    def _search(
        self, ranked: Importances, size_of: Callable[[Widths], float], limit: float, aim: float, guess: float
    ) -> Widths:
        """Return widths whose measured size meets the limit. The estimate may be off, so search for its limit."""
        estimate, current, multiple = self.measure.estimate, widths_of(self.structure), self._multiple
        best, best_size = self.shapes.smallest(current, multiple), 0.0  # these are known to meet the limit
        low, high = 0.0, inf
        sizes: dict[bytes, float] = {}
        for _ in range(MAX_STEPS):
            widths = ShapeSearch(self.shapes, estimate, ranked, multiple, self.measure.narrow_multiple).fit(guess)
            if (key := widths.tobytes()) in sizes and multiple is None:
                multiple = 1  # the preferred widths are too far apart
                continue
            if key not in sizes:
                if len(sizes) == MAX_TRIALS:
                    break
                sizes[key] = size_of(widths)
            if sizes[key] > limit * (1 - self.measure.margin):
                high = min(guess, estimate(widths))
                if sizes[key] <= limit and not best_size:  # inside the margin: better than the smallest model
                    best = widths
            elif sizes[key] >= (1 - TOLERANCE) * limit or (widths == current).all():
                return widths
            else:
                low = estimate(widths) if multiple is None else guess
                if sizes[key] > best_size:
                    best, best_size = widths, sizes[key]
            if not low:  # a step that is too long is cheaper than several that are too short
                guess = high * min(0.98, (aim / sizes[key]) ** max(2, len(sizes)))
            else:
                guess = guess * aim / sizes[key] if high == inf else (low + high) / 2
        return best


def keep_best(importance: Mapping[str, Tensor], widths: Widths) -> Plan:
    """Return the plan that leaves each set its width of the most important units, in their present order."""
    return Plan(
        {
            name: tuple(sorted(each.argsort(descending=True, stable=True)[:width].tolist()))
            for (name, each), width in zip(importance.items(), widths, strict=True)
            if width < len(each)
        }
    )


def _removed(left: float) -> str:
    """Return the percentage that is gone if this fraction is left. It is rounded down, and so never 100."""
    return f"{floor(round(100 * (1 - left), 6))} %"


def _counted_example(structure: Structure, example: Example) -> Example:
    """Return a batch that reaches all routed experts: the FLOPs of the others would not count, and never be cut."""
    if structure.larger_example is None:
        return example
    return place_arguments(structure.model, structure.larger_example, next(structure.model.parameters()).device)


def _count_note(structure: Structure, example: Example, counter: FlopCounter, terms: tuple[list[Term], float]) -> str:
    """Say what is counted if the FLOPs of one sample cannot be told from those of the batch; empty otherwise."""
    arguments = place_example(structure.model, _counted_example(structure, example))
    of_weights, constant = terms
    if is_count_per_sample(structure.model, arguments, counter, constant + sum(term.cost for term in of_weights)):
        return ""
    return (
        f". The count may depend on the batch: it is that of the whole example divided by {batch_size_of(arguments)}, "
        f"the length of its first tensor. To be independent of that, limit the parameters"
    )


def _batch_size_note(measure: Measure) -> str:
    """Say what a latency depends on besides the widths; empty for other measures."""
    if not isinstance(measure, Latency):
        return ""
    return (
        f". It was timed on a batch of {measure.batch_size}. Narrower layers save little time on a small batch, above "
        f"all on a GPU: set latency_batch_size to the batch size at which the model will run, or limit flops"
    )


def _declared_note(structure: Structure) -> str:
    declared = [protection for protection in structure.protections if protection.evidence == Evidence.DECLARED]
    if not declared:
        return ""
    whole = listed(name for protection in declared for name in protection.names)
    return f". The units of {whole} stay whole for {listed(protection.user for protection in declared)}"


def _unreached_note(structure: Structure) -> str:
    """Name the layers that are not pruned because the example does not reach them; empty if none matters."""
    if not structure.protections:
        return ""
    return (
        f". The example does not reach {listed(protection.user for protection in structure.protections)}: delete "
        f"layers that are never used, and make its forward pass use the others, so that they are pruned too"
    )


def _pruned_copy(structure: Structure, plan: Plan, *, lazy: bool) -> nn.Module:
    trial = structure.of(copy_model(structure.model, lazy=lazy))
    trial.apply(plan)
    return trial.model
